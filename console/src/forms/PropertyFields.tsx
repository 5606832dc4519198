// The form fields that are generated from the properties of a resource type.
import { FormSection } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { Collapsed } from "./Collapsed";
import {
  type Field,
  instanceLabel,
  instances,
  type PropertyEdits,
  type ResourceType,
  savedNames,
  type SavedProperties,
  sections,
} from "./properties";
import { PropertyInput } from "./PropertyInput";
import { AddButton } from "./Rows";

interface Values {
  saved?: SavedProperties;
  edits: PropertyEdits;
  onChange: (edits: PropertyEdits) => void;
}

interface Props extends Values {
  /** Without it, only the saved properties are shown. */
  type?: ResourceType;
  /** Properties for which the caller has its own fields. */
  omit?: string[];
}

export function PropertyFields({ type, omit = [], ...values }: Props): ReactNode {
  const inputs = (fields: Field[]): ReactNode =>
    fields.map((field) => <Instances key={field.name} field={field} {...values} />);
  const isProminent = (field: Field): boolean =>
    field.required || instances(field, savedNames(values.saved)).length > 0;
  return sections(type, values.saved).map((section, index) => {
    const fields = section.fields.filter(({ name }) => !omit.includes(name));
    if (fields.length === 0) return null;
    const optional = fields.filter((field) => section.label === undefined && !isProminent(field));
    return (
      <FormSection key={index} title={section.label || "Properties"} titleElement="h2">
        {inputs(fields.filter((field) => !optional.includes(field)))}
        {optional.length > 0 && <Collapsed title="Optional properties">{inputs(optional)}</Collapsed>}
      </FormSection>
    );
  });
}

/** One input, or one for each number of a numbered property. Numbers never shift, because they can identify devices. */
function Instances({ field, saved, edits, onChange }: Values & { field: Field }): ReactNode {
  const [added, setAdded] = useState([field.name]);
  const names = instances(field, [...added, ...savedNames(saved), ...Object.keys(edits)]);
  const nextNumber = Number(names.at(-1)!.slice(field.name.length)) + 1;
  function edit(name: string, value: string | null | undefined): void {
    const next = { ...edits };
    if (value === undefined) delete next[name];
    else next[name] = value;
    setAdded(names);
    onChange(next);
  }
  return (
    <>
      {names.map((name) => (
        <PropertyInput
          key={name}
          field={{
            ...field,
            label: instanceLabel(field, name),
            required: field.required && name === field.name,
          }}
          saved={saved?.properties[name]}
          savedSecret={saved?.secrets?.[name]}
          edit={edits[name]}
          onChange={(value) => edit(name, value)}
        />
      ))}
      {field.numbered && (
        <AddButton what={field.label} onClick={() => setAdded([...names, `${field.name}${nextNumber}`])} />
      )}
    </>
  );
}
