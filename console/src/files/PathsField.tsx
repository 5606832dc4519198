// A form field for a list of absolute paths of files and directories.
import { FlexItem } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { Rows } from "../forms/Rows";
import type { FieldProps } from "../parts/Fields";
import { FilePicker } from "./FilePicker";

export function PathsField(field: FieldProps<string[]>): ReactNode {
  return (
    <Rows {...field} item="path" next="">
      {(value, label, onChange) => (
        <FlexItem flex={{ default: "flex_1" }} className="stack">
          <FilePicker
            label={label.replace("path", "Path")}
            allowsDirectories
            value={value}
            onChange={onChange}
          />
        </FlexItem>
      )}
    </Rows>
  );
}
