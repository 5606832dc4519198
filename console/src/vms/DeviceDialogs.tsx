// The dialogs that set one disk, CD drive or network interface of a built-in VM.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useRef, useState } from "react";
import type { Vm } from "../api/types";
import { FilePicker } from "../files/FilePicker";
import { Dialog, type Opened } from "../parts/Dialog";
import { cdValue, parseDisk } from "./devices";
import { DiskFields, useDiskForm } from "./DiskFields";
import { DEFAULT_NIC, NicFields, nicValue, parseNic } from "./NicFields";
import { WHEN_APPLIED } from "./Pending";
import { attachDisk, createImage, editVm } from "./requests";

interface Props extends Opened {
  vm: Vm;
  property: string;
  /** Absent for a new device. */
  value?: string;
}

export function DiskDialog({ vm, property, ...opened }: Props): ReactNode {
  const disk = useDiskForm(`${vm.name}-${property}.img`);
  const created = useRef("");
  async function add(title: string): Promise<void> {
    // A second attempt uses the image of the first.
    const image = `${disk.source} ${disk.size} ${disk.path}`;
    if (created.current !== image) await createImage(disk);
    created.current = image;
    await attachDisk(title, vm.name, disk.value);
  }
  return (
    <Dialog {...opened} isDisabled={!disk.isComplete} onConfirm={add}>
      <p>{WHEN_APPLIED}</p>
      <Form>
        <DiskFields disk={disk} />
      </Form>
    </Dialog>
  );
}

export function CdDialog({ vm, property, value = "", ...opened }: Props): ReactNode {
  const [iso, setIso] = useState(parseDisk(value).file);
  return (
    <Dialog
      {...opened}
      isDisabled={!iso.trim()}
      onConfirm={(title) => editVm(title, vm, { [property]: cdValue(iso.trim()) })}
    >
      <p>{WHEN_APPLIED}</p>
      <Form>
        <FilePicker label="ISO image" value={iso} onChange={setIso} />
      </Form>
    </Dialog>
  );
}

export function NicDialog({ vm, property, value, ...opened }: Props): ReactNode {
  const [nic, setNic] = useState(value ? parseNic(value) : DEFAULT_NIC);
  return (
    <Dialog {...opened} onConfirm={(title) => editVm(title, vm, { [property]: nicValue(nic) })}>
      <p>{WHEN_APPLIED}</p>
      <Form>
        <NicFields nic={nic} onChange={setNic} />
      </Form>
    </Dialog>
  );
}
