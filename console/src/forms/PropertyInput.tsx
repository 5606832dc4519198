// The input for one property. Values are sent as typed, since the API parses and checks them.
import type { ReactNode } from "react";
import { CheckField, TextField } from "../parts/Fields";
import type { Field } from "./properties";
import { SelectField } from "./SelectField";

interface Props {
  field: Field;
  saved?: string;
  savedSecret?: string;
  /** Undefined keeps the saved value; null removes it. */
  edit?: string | null;
  onChange: (edit: Props["edit"]) => void;
}

const HINTS = {
  text: "",
  bool: "",
  path: "Absolute path",
  address: "IP address",
  "address-with-prefix": "IP address/prefix length",
};

function hint({ form }: Field): string {
  if (typeof form === "string") return HINTS[form];
  if ("words" in form) return "";
  const { min, max } = form.number;
  return Number.isSafeInteger(max) ? `${min} to ${max}` : `${min} or more`;
}

function choices({ form }: Field): string[] | undefined {
  if (form === "bool") return ["true", "false"];
  return typeof form === "object" && "words" in form ? form.words : undefined;
}

function describe(field: Field): string {
  const notes = [
    field.required && "required",
    field.default && `default: ${field.default}`,
    field.live && "applies immediately",
  ].filter(Boolean);
  return notes.length ? `${field.help} (${notes.join("; ")})` : field.help;
}

export function PropertyInput({ field, saved = "", savedSecret, edit, onChange }: Props): ReactNode {
  const words = choices(field);
  const common = {
    label: field.label,
    help: describe(field),
    isRequired: field.required && !savedSecret,
    value: edit === undefined ? saved : (edit ?? ""),
    onChange: (text: string) => onChange(text === saved ? undefined : text || null),
  };
  if (field.secret || savedSecret) {
    // Of an environment variable, only the value is hidden and replaced.
    const variable = savedSecret?.match(/^[^=]+=/)?.[0] ?? "";
    return (
      <>
        <TextField
          {...common}
          value={common.value.slice(variable.length)}
          onChange={(text) =>
            onChange(
              text ? variable + text.replace(text.startsWith(variable) ? variable : "", "") : undefined,
            )
          }
          help={variable ? `Enter only the new value of ${variable.slice(0, -1)}.` : common.help}
          type="password"
          autoComplete="new-password"
          isDisabled={edit === null}
          placeholder={savedSecret && `${savedSecret} Leave empty to keep it.`}
        />
        {savedSecret && !field.required && (
          <CheckField
            label={`Remove ${field.label}`}
            value={edit === null}
            onChange={(remove) => onChange(remove ? null : undefined)}
          />
        )}
      </>
    );
  }
  if (words)
    return <SelectField {...common} options={[["", field.default ? "Default" : "Not set"], ...words]} />;
  return <TextField {...common} placeholder={hint(field)} />;
}
