// The dialog that backs up a VM.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import { CONTROLS } from "../api/remedies";
import type { Schemas } from "../api/types";
import { Dialog, type Opened } from "../parts/Dialog";
import { binder, CheckField } from "../parts/Fields";
import { DirectoryField, useLastDirectory } from "./directories";

export function BackUpVm({ vm, ...opened }: Opened & { vm: string }): ReactNode {
  const [edits, setEdits] = useState<Partial<Schemas["NewBackup"]>>({});
  const bind = binder(edits, setEdits);
  const last = useLastDirectory();
  const body: Schemas["NewBackup"] = { ...edits, directory: (edits.directory ?? last).trim() };
  return (
    <Dialog
      {...opened}
      isDisabled={!body.directory}
      onConfirm={(title) => submit(title, "POST", path`/v1/vms/${vm}/backups`, body)}
    >
      <p>The VM keeps running. After its first backup, only what has changed is read.</p>
      <Form>
        <DirectoryField {...bind("directory", last)} />
        <CheckField label="Full backup" {...bind("full", false)} />
        <CheckField
          label="Keep no snapshot"
          help="This backup and the next one are full ones."
          {...bind("standalone", false)}
        />
        <CheckField
          label={CONTROLS.initialize}
          help="Uses it although its earlier backups are gone."
          {...bind("initialize", false)}
        />
      </Form>
    </Dialog>
  );
}
