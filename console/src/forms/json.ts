// A form field for a JSON object.
import { FormGroup, TextArea } from "@patternfly/react-core";
import { type ReactNode, useId } from "react";
import { Failure } from "../api/client";
import { type FieldProps, Help } from "../parts/Fields";

export function JsonField({
  label,
  help,
  value,
  rows,
  onChange,
}: FieldProps<string> & { rows: number }): ReactNode {
  const id = useId();
  return (
    <FormGroup label={label} fieldId={id}>
      <TextArea
        id={id}
        value={value}
        rows={rows}
        resizeOrientation="vertical"
        autoComplete="off"
        spellCheck={false}
        aria-describedby={`${id}-help`}
        onChange={(_, to) => onChange(to)}
      />
      <Help id={`${id}-help`}>{help}</Help>
    </FormGroup>
  );
}

/** Returns undefined for blank text. Throws a `Failure` that names `what`. */
export function parseObject(what: string, text: string): object | undefined {
  // This also removes a byte order mark.
  const trimmed = text.trim();
  if (!trimmed) return undefined;
  try {
    if (!trimmed.startsWith("{")) throw new SyntaxError("the text does not begin with {");
    return JSON.parse(trimmed);
  } catch (error) {
    throw new Failure(
      400,
      `${what} must be a JSON object: ${(error as Error).message}`,
      "Correct the text; nothing was changed.",
    );
  }
}
