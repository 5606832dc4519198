// The dialog that renames a volume's directory.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import type { Schemas, Volume } from "../api/types";
import { Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { currentName } from "./names";

export function RenameDialog({ volume, ...opened }: Opened & { volume: Volume }): ReactNode {
  const [to, setTo] = useState(currentName(volume));
  const body: Schemas["VolumeRename"] = { to: to.trim() };
  return (
    <Dialog
      {...opened}
      isDisabled={!body.to || body.to === currentName(volume)}
      onConfirm={(title) => submit(title, "POST", path`/v1/volumes/${volume.name}/rename`, body)}
    >
      <p>
        The volume's directory is renamed on all nodes. Files stay open, and {volume.path} keeps working until
        you drop the old paths.
      </p>
      <Form>
        <TextField label="New name" isRequired value={to} onChange={setTo} />
      </Form>
    </Dialog>
  );
}
