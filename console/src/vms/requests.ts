// The requests that create and edit a VM.
import { path, query, request } from "../api/client";
import { complete, submit } from "../api/orders";
import type { Change, Schemas, Vm, VmDisk } from "../api/types";
import { wholeNumber } from "../forms/numbers";
import type { DiskChoice } from "./DiskFields";
import type { Properties } from "./devices";
import type { Card } from "./NicFields";

/** Null removes a property. */
export const editVm = (title: string, vm: Vm, properties: Record<string, string | null>): Promise<Change> =>
  submit(title, "PUT", path`/v1/vms/${vm.name}` + query({ exists: true }), { properties });

export const setDisk = (title: string, vm: Vm, disk: VmDisk, spec: Schemas["VmDiskSpec"]): Promise<unknown> =>
  complete(title, "PUT", path`/v1/vms/${vm.name}/disks/${disk.name}`, spec);

export const setCd = (title: string, vm: Vm, spec: Schemas["VmCdSpec"]): Promise<unknown> =>
  complete(title, "PUT", path`/v1/vms/${vm.name}/cd`, spec);

/** Sends only what differs from `saved`: a libvirt guest can have a model that the API does not accept. */
export function setCard(title: string, vm: Vm, nic: string, saved: Card, card: Card): Promise<unknown> {
  const spec: Schemas["VmNicSpec"] = {
    vlan: card.vlan === saved.vlan ? undefined : wholeNumber("VLAN tag", card.vlan),
    model: card.model === saved.model ? undefined : card.model,
  };
  return complete(title, "PUT", path`/v1/vms/${vm.name}/nics/${nic}`, spec);
}

/** What `createImage` would request. */
export function imageRehearsal({
  source,
  volume,
  file,
  size,
  sparse,
}: DiskChoice): Schemas["Rehearsal"] | undefined {
  if (source === "new" && volume)
    return { disk: { volume: volume.name, file, spec: { size_mib: size, sparse } } };
}

/** Creates the image of a new disk. An existing file is refused, because it may hold another VM's data. */
export async function createImage({ source, volume, file, size, sparse }: DiskChoice): Promise<void> {
  if (source !== "new" || !volume) return;
  const spec: Schemas["DiskSpec"] = { size_mib: size, sparse };
  await complete(
    `Create ${file}`,
    "PUT",
    path`/v1/volumes/${volume.name}/disks/${file}` + query({ exists: false }),
    spec,
  );
}

/** Defines the VM first, so that wrong input is refused before minutes are spent on its image. */
export async function createVm(name: string, properties: Properties, disk: DiskChoice): Promise<void> {
  await request("PUT", path`/v1/vms/${name}` + query({ exists: false }), { properties });
  try {
    await createImage(disk);
  } catch (failure) {
    // If this fails too, the next attempt reports that the VM exists.
    await request("DELETE", path`/v1/vms/${name}`).catch(() => {});
    throw failure;
  }
}
