// The API lists a snapshot once for each of its volumes. The console shows it once.
import { query } from "../api/client";
import type { Snapshot } from "../api/types";

/** The first part, which has what all parts share, and all parts that could be listed. */
export type SnapshotSet = Snapshot & { key: string; parts: Snapshot[] };

/** Newest first. A replica has the ID of its original, but is a snapshot of its own. */
export function setsOf(parts: Snapshot[]): SnapshotSet[] {
  const sets = new Map<string, SnapshotSet>();
  for (const part of parts) {
    const key = part.received ? `${part.id} ${part.volume}` : part.id;
    const set = sets.get(key) ?? { ...part, key, parts: [] };
    sets.set(key, { ...set, held: set.held || part.held, parts: [...set.parts, part] });
  }
  return [...sets.values()].reverse();
}

export const total = ({ parts }: SnapshotSet, field: "size_bytes" | "own_bytes"): number =>
  parts.reduce((sum, part) => sum + (part[field] ?? 0), 0);

/** The query for the part on `only`, or for all parts. Another volume may have a snapshot of the same name. */
export const selecting = ({ volume, volumes }: SnapshotSet, only = ""): string =>
  query({ volume: only || (volumes.length > 1 ? undefined : volume) });

/** Tells a replica from its original in titles. */
export const titleOf = ({ name, received, volume }: SnapshotSet): string =>
  received ? `${name} on ${volume}` : name;
