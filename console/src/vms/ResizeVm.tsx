// The dialog that sets the memory and CPUs of a built-in or libvirt VM.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import type { Schemas, Vm } from "../api/types";
import { wholeNumber } from "../forms/numbers";
import { Dialog, type Opened } from "../parts/Dialog";
import { binder, TextField } from "../parts/Fields";
import { WHEN_APPLIED } from "./Pending";

export function ResizeVm({ vm, ...opened }: Opened & { vm: Vm }): ReactNode {
  const [edits, setEdits] = useState<{ cpus?: string; memory?: string }>({});
  const bind = binder(edits, setEdits);
  const texts = Object.values(edits);
  function save(title: string): Promise<unknown> {
    const spec: Schemas["VmSizeSpec"] = {
      cpus: edits.cpus === undefined ? undefined : wholeNumber("CPUs", edits.cpus),
      memory_mib: edits.memory?.trim(),
    };
    return submit(title, "PUT", path`/v1/vms/${vm.name}/size`, spec);
  }
  return (
    <Dialog
      {...opened}
      isDisabled={texts.length === 0 || texts.some((text) => !text.trim())}
      onConfirm={save}
    >
      <p>{WHEN_APPLIED}</p>
      <Form>
        <TextField label="CPUs" isRequired {...bind("cpus", String(vm.cpus))} />
        <TextField
          label="Memory"
          isRequired
          help="Such as 4G. A number alone means MiB."
          {...bind("memory", String(vm.memory_mib))}
        />
      </Form>
    </Dialog>
  );
}
