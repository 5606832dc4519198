// Form fields whose value is an ordered list.
import { Button, type ButtonProps, Flex, FormGroup, FormSelect } from "@patternfly/react-core";
import { MinusCircleIcon } from "@patternfly/react-icons/dist/esm/icons/minus-circle-icon";
import { PlusCircleIcon } from "@patternfly/react-icons/dist/esm/icons/plus-circle-icon";
import { type ReactNode, useId, useRef } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import { type FieldProps, Help } from "../parts/Fields";
import { optionElements } from "./SelectField";

export function AddButton({ what, ...button }: { what: string } & Omit<ButtonProps, "ref">): ReactNode {
  return (
    <div>
      <Button variant="link" isInline icon={<PlusCircleIcon />} {...button}>
        Add {what}
      </Button>
    </div>
  );
}

interface ListProps<T> extends FieldProps<T[]> {
  /** What one row is, in lower case. */
  item: string;
}

interface Props<T> extends ListProps<T> {
  /** The value of a new row, or undefined if none can be added. */
  next: T | undefined;
  children: (row: T, label: string, onChange: (row: T) => void) => ReactNode;
}

export function Rows<T>({ label, help, item, value, next, onChange, children }: Props<T>): ReactNode {
  const id = useId();
  const add = useRef<HTMLButtonElement>(null);
  function remove(index: number): void {
    onChange(value.filter((_, at) => at !== index));
    add.current?.focus();
  }
  return (
    <FormGroup role="group" label={label} fieldId={id} isStack aria-describedby={`${id}-help`}>
      {value.map((row, index) => (
        <Flex
          key={index}
          className="unbroken"
          flexWrap={{ default: "nowrap" }}
          alignItems={{ default: "alignItemsCenter" }}
        >
          {children(row, `${item} ${index + 1}`, (to) =>
            onChange(value.map((old, at) => (at === index ? to : old))),
          )}
          <Button
            variant="plain"
            icon={<MinusCircleIcon />}
            aria-label={`Remove ${item} ${index + 1}`}
            onClick={() => remove(index)}
          />
        </Flex>
      ))}
      <AddButton
        what={item}
        innerRef={add}
        isAriaDisabled={next === undefined}
        onClick={() => onChange([...value, next!])}
      />
      <Help id={`${id}-help`}>{help}</Help>
    </FormGroup>
  );
}

/** A list of distinct nodes or groups. */
export function NameRows({
  from,
  except,
  ...list
}: ListProps<string> & { from: "/v1/nodes" | "/v1/groups"; except?: string }): ReactNode {
  const all = usePoll<{ name: string }[]>(from, EVERY_MS.rarely).data?.map(({ name }) => name) ?? [];
  const isUnused = (name: string): boolean => name !== except && !list.value.includes(name);
  return (
    <Rows {...list} next={all.find(isUnused)}>
      {(chosen, label, onChange) => (
        <FormSelect aria-label={label} value={chosen} onChange={(_, to) => onChange(to)}>
          {optionElements(
            all.filter((name) => name === chosen || isUnused(name)),
            chosen,
          )}
        </FormSelect>
      )}
    </Rows>
  );
}
