// Labelled form fields.
import {
  Checkbox,
  FormGroup,
  FormHelperText,
  HelperText,
  HelperTextItem,
  TextArea,
  TextInput,
  type TextInputProps,
} from "@patternfly/react-core";
import { type ReactNode, useId } from "react";

export interface FieldProps<T> {
  label: string;
  help?: ReactNode;
  value: T;
  onChange: (value: T) => void;
}

/** Returns a function that connects a field to one key of `edits`. The field shows `unedited` until it is changed. */
export function binder<E>(edits: E, onChange: (edits: E) => void) {
  return <T,>(key: keyof E, unedited: T): Omit<FieldProps<T>, "label"> => ({
    value: (edits[key] as T | undefined) ?? unedited,
    onChange: (value) => onChange({ ...edits, [key]: value }),
  });
}

export function Help({
  id,
  isError,
  children,
}: {
  id: string;
  isError?: boolean;
  children: ReactNode;
}): ReactNode {
  return (
    <FormHelperText>
      <HelperText id={id}>
        <HelperTextItem variant={isError ? "error" : "default"}>{children}</HelperTextItem>
      </HelperText>
    </FormHelperText>
  );
}

type TextProps = FieldProps<string> & {
  /** Why the value is not accepted. It replaces the help. */
  error?: string;
} & Pick<TextInputProps, "type" | "placeholder" | "isRequired" | "isDisabled" | "autoComplete">;

export function TextField({ label, error, help, onChange, ...input }: TextProps): ReactNode {
  const id = useId();
  return (
    <FormGroup label={label} fieldId={id}>
      <TextInput
        id={id}
        autoComplete="off"
        spellCheck={false}
        validated={error ? "error" : "default"}
        aria-describedby={error || help ? `${id}-help` : undefined}
        onChange={(_, text) => onChange(text)}
        {...input}
      />
      {(error || help) && (
        <Help id={`${id}-help`} isError={!!error}>
          {error ?? help}
        </Help>
      )}
    </FormGroup>
  );
}

export function LinesField({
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

export function CheckField({ label, help, value, onChange }: FieldProps<boolean>): ReactNode {
  return (
    <Checkbox
      id={useId()}
      label={label}
      description={help}
      isChecked={value}
      onChange={(_, to) => onChange(to)}
    />
  );
}
