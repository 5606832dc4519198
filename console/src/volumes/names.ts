// A volume's `name` identifies it in the API. A rename changes only its directory.
import { EVERY_MS, usePoll } from "../api/poll";
import type { Volume } from "../api/types";

export const currentName = ({ name, renamed_to }: Volume): string => renamed_to ?? name;

/** "IT (Volume1)" for a renamed volume. */
export const volumeTitle = ({ name, renamed_to }: Volume): string =>
  renamed_to ? `${renamed_to} (${name})` : name;

/** Looks up how to show a volume, for replies that have only its `name`. */
export function useVolumeTitle(show = volumeTitle): (name: string) => string {
  const volumes = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely).data;
  return (name) => {
    const volume = volumes?.find((it) => it.name === name);
    return volume ? show(volume) : name;
  };
}

/** The names that a new volume cannot have because of this one. */
export const takenNames = (volume: Volume): string[] => [
  volume.name,
  currentName(volume),
  ...(volume.old_names ?? []),
  ...(volume.subvolumes ?? []),
];

export const oldPaths = ({ path, old_names = [] }: Volume): string[] =>
  old_names.map((name) => path.slice(0, path.lastIndexOf("/") + 1) + name);
