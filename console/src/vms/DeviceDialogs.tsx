// The dialogs that change one disk, CD drive or network interface of a VM.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useRef, useState } from "react";
import { path } from "../api/client";
import { complete } from "../api/orders";
import type { Schemas, Vm, VmDisk, VmNic } from "../api/types";
import { FilePicker } from "../files/FilePicker";
import { bytes } from "../format";
import { wholeNumber } from "../forms/numbers";
import { Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { DiskFields, useDiskForm } from "./DiskFields";
import { CardFields, cardOf, DEFAULT_NIC, NicFields, nicValue, parseNic } from "./NicFields";
import { WHEN_APPLIED } from "./Pending";
import { createImage, editVm, setCard, setCd, setDisk } from "./requests";

type Props = Opened & { vm: Vm };

export const WHEN_PLUGGED =
  "A running guest gets the change immediately if the bus allows that, and otherwise at its next cold start.";
const WHEN_TAGGED = "A VLAN tag changes immediately. Other changes take effect at the VM's next cold start.";

export function DiskDialog({
  vm,
  file,
  beside,
  ...opened
}: Props & { file: string; beside?: string | null }): ReactNode {
  const disk = useDiskForm(file, "automatic", beside);
  const created = useRef("");
  async function add(title: string): Promise<void> {
    // A second attempt uses the image of the first.
    const image = `${disk.source} ${disk.size} ${disk.path}`;
    if (created.current !== image) await createImage(disk);
    created.current = image;
    const body: Schemas["NewVmDisk"] = {
      path: disk.path,
      bus: disk.bus === "automatic" ? undefined : disk.bus,
    };
    await complete(title, "POST", path`/v1/vms/${vm.name}/disks`, body);
  }
  return (
    <Dialog {...opened} isDisabled={!disk.isComplete} onConfirm={add}>
      <p>{WHEN_PLUGGED}</p>
      <Form>
        <DiskFields disk={disk} offersAutomaticBus />
      </Form>
    </Dialog>
  );
}

export function GrowDialog({
  vm,
  disk,
  sizeBytes,
  ...opened
}: Props & { disk: VmDisk; sizeBytes?: number }): ReactNode {
  const [size, setSize] = useState("");
  return (
    <Dialog
      {...opened}
      isDisabled={!size.trim()}
      onConfirm={(title) => setDisk(title, vm, disk, { size_mib: size.trim() })}
    >
      <p>
        {sizeBytes ? `The disk has ${bytes(sizeBytes)}. ` : ""}A disk cannot shrink. Afterwards, grow its
        partition and file system in the guest.
      </p>
      <Form>
        <TextField
          label="New size"
          isRequired
          help="Such as 60G. A number alone means MiB."
          value={size}
          onChange={setSize}
        />
      </Form>
    </Dialog>
  );
}

export function LimitDialog({ vm, disk, ...opened }: Props & { disk: VmDisk }): ReactNode {
  const [iops, setIops] = useState(String(disk.iops ?? ""));
  const [mibps, setMibps] = useState(String(disk.mibps ?? ""));
  // libvirt's limit is reported in whole MiB, so sending an unchanged one could round it up.
  function changed(label: string, text: string, saved?: number | null): number | undefined {
    const limit = wholeNumber(label, text);
    return limit === (saved ?? 0) ? undefined : limit;
  }
  const save = (title: string): Promise<unknown> =>
    setDisk(title, vm, disk, {
      iops: changed("IOPS", iops, disk.iops),
      mibps: changed("MiB per second", mibps, disk.mibps),
    });
  return (
    <Dialog {...opened} onConfirm={save}>
      <p>The limits count reads and writes together, and apply immediately. An empty field means no limit.</p>
      <Form>
        <TextField label="IOPS" value={iops} onChange={setIops} />
        <TextField label="MiB per second" value={mibps} onChange={setMibps} />
      </Form>
    </Dialog>
  );
}

/** Without `drive`, the VM gets a CD drive. */
export function CdDialog({ vm, drive, ...opened }: Props & { drive?: VmDisk }): ReactNode {
  const [iso, setIso] = useState(drive?.path ?? "");
  const save = (title: string): Promise<unknown> =>
    setCd(title, vm, { path: iso.trim(), drive: drive?.name ?? "new" });
  return (
    <Dialog {...opened} isDisabled={!iso.trim()} onConfirm={save}>
      {!drive && <p>{WHEN_PLUGGED}</p>}
      <Form>
        <FilePicker label="ISO image" value={iso} onChange={setIso} />
      </Form>
    </Dialog>
  );
}

/** For a built-in VM. `value` is absent for a new interface. */
export function NicDialog({
  vm,
  property,
  value,
  ...opened
}: Props & { property: string; value?: string }): ReactNode {
  const saved = value ? parseNic(value) : undefined;
  const [nic, setNic] = useState(saved ?? DEFAULT_NIC);
  // An edit of the property never reaches a running guest, so it is used only if the connection changes.
  const keepsConnection =
    saved &&
    saved.link !== "none" &&
    nicValue({ ...nic, vlan: saved.vlan, model: saved.model }) === nicValue(saved);
  const save = (title: string): Promise<unknown> =>
    keepsConnection
      ? setCard(title, vm, property, saved, nic.link === "tap" ? nic : { ...nic, vlan: "" })
      : editVm(title, vm, { [property]: nicValue(nic) });
  return (
    <Dialog {...opened} onConfirm={save}>
      <p>{keepsConnection ? WHEN_TAGGED : WHEN_APPLIED}</p>
      <Form>
        <NicFields nic={nic} onChange={setNic} />
      </Form>
    </Dialog>
  );
}

/** For a libvirt guest, whose connections are set in libvirt. */
export function CardDialog({ vm, nic, ...opened }: Props & { nic: VmNic }): ReactNode {
  const [card, setEdited] = useState(cardOf(nic));
  return (
    <Dialog {...opened} onConfirm={(title) => setCard(title, vm, nic.name, cardOf(nic), card)}>
      <p>{WHEN_TAGGED}</p>
      <Form>
        <CardFields card={card} hasVlan onChange={setEdited} />
      </Form>
    </Dialog>
  );
}
