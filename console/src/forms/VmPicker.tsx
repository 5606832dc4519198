// A form field that selects some of the given VMs.
import { Checkbox, FormGroup, TextInput } from "@patternfly/react-core";
import { type ReactNode, useId, useState } from "react";
import { CheckField, type FieldProps, Help } from "../parts/Fields";

const FILTERED_FROM = 10;

/** `value` may also have names that are not among `vms`, which are left as they are. */
export function VmPicker({
  label,
  help,
  vms,
  value,
  onChange,
}: FieldProps<string[]> & { vms: string[] }): ReactNode {
  const id = useId();
  const [filter, setFilter] = useState("");
  const found = vms.filter((vm) => vm.toLowerCase().includes(filter.trim().toLowerCase()));
  const picked = new Set(value);
  const count = found.filter((vm) => picked.has(vm)).length;
  function pick(changed: string[], isPicked: boolean): void {
    onChange(isPicked ? [...new Set([...value, ...changed])] : value.filter((vm) => !changed.includes(vm)));
  }
  return (
    <FormGroup role="group" label={label} fieldId={id}>
      <div className="stack tight">
        {(vms.length >= FILTERED_FROM || filter) && (
          <TextInput
            type="search"
            aria-label={`Filter: ${label}`}
            placeholder="Filter"
            value={filter}
            onChange={(_, text) => setFilter(text)}
          />
        )}
        {found.length > 1 && (
          <Checkbox
            id={`${id}-all`}
            label={`Select all ${found.length}`}
            isChecked={count === found.length || (count > 0 ? null : false)}
            onChange={() => pick(found, count < found.length)}
          />
        )}
        <div className="picks">
          {found.map((vm) => (
            <CheckField key={vm} label={vm} value={picked.has(vm)} onChange={(to) => pick([vm], to)} />
          ))}
        </div>
        {found.length === 0 && <p className="subtle">No VMs{filter && " match the filter"}.</p>}
      </div>
      {help && <Help id={`${id}-help`}>{help}</Help>}
    </FormGroup>
  );
}
