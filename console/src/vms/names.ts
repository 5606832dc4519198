// The names of VMs, as they are typed and listed. The API enforces the same rules for a new name.
import { EVERY_MS, usePoll } from "../api/poll";

const BYTES_MAX = 64;
const NAMES_SHOWN = 10;

/** Why `name` cannot be used for a new VM, if it cannot. */
export function useNameError(name: string): string | undefined {
  const groups = usePoll<{ name: string }[]>("/v1/groups", EVERY_MS.rarely).data ?? [];
  const vms = usePoll<{ name: string }[]>("/v1/vms", EVERY_MS.rarely).data ?? [];
  if (new TextEncoder().encode(name).length > BYTES_MAX) return `Use at most ${BYTES_MAX} bytes.`;
  if (/^[.-]/.test(name)) return "The name must not begin with a dot or a dash.";
  if (/[/\\\s\p{Cc}]/u.test(name))
    return "The name must not contain spaces or slashes. Use dashes, as in web-01.";
  if (vms.some((vm) => vm.name === name)) return "A VM has this name.";
  return groups.some((group) => group.name === name) ? "A group has this name." : undefined;
}

/** The names in a list that the user has typed. */
export const namesIn = (text: string): string[] => text.split(/[\s,]+/).filter(Boolean);

export const countedVms = (count: number): string => (count === 1 ? "1 VM" : `${count} VMs`);

/** The first names of a list that may be long. */
export function someOf(names: string[]): string {
  const more = names.length - NAMES_SHOWN;
  return names.slice(0, NAMES_SHOWN).join(", ") + (more > 0 ? ` and ${more} more` : "");
}
