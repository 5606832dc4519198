// Edits a dependency expression: with check boxes while it only uses "and", and always as text.
import { Checkbox, FormGroup } from "@patternfly/react-core";
import { type ReactNode, useId } from "react";
import { TextField } from "../parts/Fields";
import { useResources } from "./queries";

interface Props {
  group: string;
  name: string;
  value: string;
  onChange: (value: string) => void;
}

const allOf = (names: string[]): string => names.map((name) => `[${name}]`).join(" and ");

export function DependsField({ group, name, value, onChange }: Props): ReactNode {
  const id = useId();
  const others =
    useResources(group)
      .data?.map((other) => other.name)
      .filter((other) => other !== name) ?? [];
  const named = [...value.matchAll(/\[([^\]]+)\]/g)].map((match) => match[1]!);
  const toggle = (other: string, on: boolean): void =>
    onChange(allOf(on ? [...named, other] : named.filter((kept) => kept !== other)));
  return (
    <>
      {others.length > 0 && (
        <FormGroup role="group" label="Depends on" fieldId={id} isInline>
          {others.map((other) => (
            <Checkbox
              key={other}
              id={`${id}-on-${other}`}
              label={other}
              isChecked={named.includes(other)}
              isDisabled={allOf(named) !== value.trim()}
              onChange={(_, on) => toggle(other, on)}
            />
          ))}
        </FormGroup>
      )}
      <TextField
        label="Dependency expression"
        help="Resources of this group that must be online first, such as [disk] and ([ip1] or [ip2])."
        value={value}
        onChange={onChange}
      />
    </>
  );
}
