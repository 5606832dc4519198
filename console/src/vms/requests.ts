// The requests that create and edit a VM.
import { path, query, request } from "../api/client";
import { complete, submit } from "../api/orders";
import type { Change, Resource, Schemas, Vm } from "../api/types";
import type { DiskChoice } from "./DiskFields";
import { nextDevice, type Properties } from "./devices";

/** Null removes a property. */
export const editVm = (title: string, vm: Vm, properties: Record<string, string | null>): Promise<Change> =>
  submit(title, "PUT", path`/v1/vms/${vm.name}` + query({ exists: true }), { properties });

/** Chooses the property only now: other devices may have been added while the image was created. */
export async function attachDisk(title: string, name: string, value: string): Promise<Change> {
  const vm = await request<Vm>("GET", path`/v1/vms/${name}`);
  const { properties } = await request<Resource>("GET", path`/v1/resources/${name}`);
  return editVm(title, vm, { [nextDevice(vm, properties, "disk")]: value });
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
