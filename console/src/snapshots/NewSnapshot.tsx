// The dialog that creates a snapshot of files and directories.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { complete } from "../api/orders";
import type { Schemas } from "../api/types";
import { PathsField } from "../files/PathsField";
import { Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { NAME_HELP } from "./names";

export function NewSnapshot(opened: Opened): ReactNode {
  const [name, setName] = useState("");
  const [paths, setPaths] = useState([""]);
  const body: Required<Schemas["NewSnapshot"]> = { name: name.trim(), paths: paths.filter(Boolean) };
  return (
    <Dialog
      {...opened}
      isDisabled={!body.name || body.paths.length === 0}
      onConfirm={() => complete(`Create snapshot ${body.name}`, "POST", "/v1/snapshots", body)}
    >
      <Form>
        <TextField label="Name" isRequired help={NAME_HELP} value={name} onChange={setName} />
        <PathsField
          label="Files and directories"
          help="All are captured at the same instant, also on several volumes."
          value={paths}
          onChange={setPaths}
        />
      </Form>
    </Dialog>
  );
}
