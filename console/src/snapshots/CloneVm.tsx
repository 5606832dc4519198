// The dialog that creates a VM or template from another VM, or from one of its snapshots.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import type { Schemas } from "../api/types";
import { Dialog, type Opened } from "../parts/Dialog";
import { CheckField, TextField } from "../parts/Fields";
import { useNameError } from "../vms/names";

export function CloneVm({ vm, snapshot, ...opened }: Opened & { vm: string; snapshot?: string }): ReactNode {
  const [name, setName] = useState("");
  const [template, setTemplate] = useState(false);
  const body: Schemas["VmClone"] = { name: name.trim(), snapshot, template: template || undefined };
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
        <CheckField
          label="Create it as a template"
          help="A template cannot start, and its disks cannot be written. You can deploy VMs from it."
          value={template}
          onChange={setTemplate}
        />
      </Form>
    </Dialog>
  );
}
