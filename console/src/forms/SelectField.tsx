// A labelled select with a help text.
import { FormGroup, FormSelect, FormSelectOption } from "@patternfly/react-core";
import { type ReactNode, useId } from "react";
import { type FieldProps, Help } from "../parts/Fields";

export type Option = string | [value: string, label: string];

/** Always includes the current value: a select would otherwise show its first option as chosen. */
export function optionElements(options: Option[], current: string): ReactNode {
  const labels = new Map(options.map((option) => (typeof option === "string" ? [option, option] : option)));
  if (!labels.has(current)) labels.set(current, current);
  return [...labels].map(([value, label]) => <FormSelectOption key={value} value={value} label={label} />);
}

export function SelectField({
  label,
  help,
  value,
  options,
  isRequired,
  onChange,
}: FieldProps<string> & { options: Option[]; isRequired?: boolean }): ReactNode {
  const id = useId();
  return (
    <FormGroup label={label} fieldId={id}>
      <FormSelect
        id={id}
        value={value}
        isRequired={isRequired}
        aria-describedby={help ? `${id}-help` : undefined}
        onChange={(_, to) => onChange(to)}
      >
        {optionElements(options, value)}
      </FormSelect>
      {help && <Help id={`${id}-help`}>{help}</Help>}
    </FormGroup>
  );
}
