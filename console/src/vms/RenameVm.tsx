// The dialog that renames a stopped VM.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { complete } from "../api/orders";
import { Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { useNameError } from "./names";

export function RenameVm({ vm, ...opened }: Opened & { vm: string }): ReactNode {
  const [typed, setTyped] = useState("");
  const to = typed.trim();
  const error = useNameError(to);
  async function rename(title: string): Promise<void> {
    const page = location.hash;
    await complete(`${title} to ${to}`, "POST", path`/v1/vms/${vm}/rename`, { to });
    if (location.hash === page) location.assign(path`#/vms/${to}`);
  }
  return (
    <Dialog {...opened} isDisabled={!to || !!error} onConfirm={rename}>
      <p>The VM keeps its snapshots, schedules and MAC addresses. Its disk images keep their names.</p>
      <Form>
        <TextField label="New name" isRequired error={error} value={typed} onChange={setTyped} />
      </Form>
    </Dialog>
  );
}
