// The numbered properties that describe the disks and network interfaces of a built-in VM.
import { EVERY_MS } from "../api/poll";
import type { Vm } from "../api/types";

export type DeviceKind = "disk" | "nic";
export type Properties = Record<string, string>;

export const isLibvirt = (vm: Vm): boolean => vm.kind === "LibvirtDomain";
/** It has a guest that responds to verbs. */
export const isActive = (vm: Vm): boolean => ["running", "frozen", "paused", "hung"].includes(vm.state);
/** To list the devices of a libvirt guest, the node starts a process that reads its definition. */
export const devicesEveryMs = (vm: Vm): number => (isLibvirt(vm) ? EVERY_MS.rarely : EVERY_MS.list);

const numberOf = (name: string): number => Number(name.replace(/^\D+/, ""));

/** The devices of one kind among these property names, in the guest's order. */
export const devicesIn = (names: string[], kind: DeviceKind): string[] =>
  names.filter((name) => name.replace(/\d+$/, "") === kind).sort((a, b) => numberOf(a) - numberOf(b));

/** A new device goes last, so that the boot order stays. It does not take the name of one whose removal is pending. */
export function nextDevice(vm: Vm, properties: Properties, kind: DeviceKind): string {
  const pending = vm.pending_changes?.map(({ property }) => property) ?? [];
  const last = devicesIn([...Object.keys(properties), ...pending], kind).at(-1);
  return last ? `${kind}${numberOf(last) + 1}` : kind;
}

/** Options follow the path after a comma, so a comma in the path is doubled. */
export const diskValue = (file: string, ...options: string[]): string =>
  [file.replaceAll(",", ",,"), ...options].join(",");
export const cdValue = (file: string): string => diskValue(file, "bus=sata", "readonly=on");
