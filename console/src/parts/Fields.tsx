// Labelled form fields.
import {
  Checkbox,
  FormGroup,
  FormHelperText,
  HelperText,
  HelperTextItem,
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

type TextProps = FieldProps<string> &
  Pick<TextInputProps, "type" | "placeholder" | "isRequired" | "isDisabled" | "autoComplete">;

export function TextField({ label, help, onChange, ...input }: TextProps): ReactNode {
  const id = useId();
  return (
    <FormGroup label={label} fieldId={id}>
      <TextInput
        id={id}
        autoComplete="off"
        spellCheck={false}
        aria-describedby={help ? `${id}-help` : undefined}
        onChange={(_, text) => onChange(text)}
        {...input}
      />
      {help && (
        <FormHelperText>
          <HelperText id={`${id}-help`}>
            <HelperTextItem>{help}</HelperTextItem>
          </HelperText>
        </FormHelperText>
      )}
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
