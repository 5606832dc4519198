// Chooses the type of a new resource: a listed type, an OCF agent or a systemd unit.
import { Button } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import { type ResourceType, typeLabel } from "../forms/properties";
import { type Option, SelectField } from "../forms/SelectField";
import { TextField } from "../parts/Fields";
import { Loaded } from "../parts/Loaded";

const FAMILIES = [
  { prefix: "ocf:", label: "OCF agent", help: "PROVIDER:AGENT, such as heartbeat:Filesystem." },
  {
    prefix: "systemd:",
    label: "systemd unit",
    help: "A unit that is installed, but not enabled, on every node, such as nginx.",
  },
];

/** Reports the empty string while the choice is incomplete. */
export function TypeField({ onChange }: { onChange: (kind: string) => void }): ReactNode {
  const polled = usePoll<ResourceType[]>("/v1/types", EVERY_MS.rarely);
  const [chosen, setChosen] = useState("");
  const family = FAMILIES.find(({ prefix }) => prefix === chosen);
  function choose(to: string): void {
    setChosen(to);
    onChange(to.endsWith(":") ? "" : to);
  }
  return (
    <>
      <Loaded from={polled}>
        {(types) => (
          <SelectField
            label="Type"
            isRequired
            help={types.find(({ name }) => name === chosen)?.help}
            value={chosen}
            onChange={choose}
            options={[
              ["", "Select a type"],
              ...types.map((type): Option => [type.name, typeLabel(type)]),
              ...FAMILIES.map(({ prefix, label }): Option => [prefix, label]),
            ]}
          />
        )}
      </Loaded>
      {family && <Member key={chosen} {...family} onChange={onChange} />}
    </>
  );
}

/** Describing an agent runs it, so a name is looked up only when the user asks. */
function Member({
  prefix,
  label,
  help,
  onChange,
}: (typeof FAMILIES)[number] & { onChange: (kind: string) => void }): ReactNode {
  const [text, setText] = useState("");
  const name = text.trim();
  return (
    <>
      <TextField
        label={label}
        help={help}
        isRequired
        value={text}
        onChange={(to) => {
          setText(to);
          onChange("");
        }}
      />
      <div>
        <Button
          variant="secondary"
          isDisabled={!name}
          onClick={() => onChange(name.startsWith(prefix) ? name : prefix + name)}
        >
          Load properties
        </Button>
      </div>
    </>
  );
}
