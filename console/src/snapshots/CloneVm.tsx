// The dialog that creates a VM from another VM, or from one of its snapshots.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import type { Schemas } from "../api/types";
import { Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { useNameError } from "../vms/names";

export function CloneVm({ vm, snapshot, ...opened }: Opened & { vm: string; snapshot?: string }): ReactNode {
  const [name, setName] = useState("");
  const body: Schemas["VmClone"] = { name: name.trim(), snapshot };
  const error = useNameError(body.name);
  return (
    <Dialog
      {...opened}
      isDisabled={!body.name || !!error}
      onConfirm={(title) => submit(`${title} to ${body.name}`, "POST", path`/v1/vms/${vm}/clone`, body)}
    >
      <p>
        The new VM gets its own disks, next to those of {vm}.
        {!snapshot && ` On a volume without snapshots, the disks are copied and ${vm} must be stopped.`}
      </p>
      <Form>
        <TextField label="Name of the new VM" isRequired error={error} value={name} onChange={setName} />
      </Form>
    </Dialog>
  );
}
