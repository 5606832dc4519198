// The periods of a history, its marks, and how its values are written.
import { EVERY_MS } from "../api/poll";
import type { Schemas, Timeline } from "../api/types";
import { bytes, NOTHING, number } from "../format";

export type MarkKind = Schemas["MarkKind"];

export interface Period {
  label: string;
  /** Undefined for the present load. */
  lastS?: number;
  everyMs: number;
}

/** The API waits 10 s for a node before it reports it as silent. */
export const REPLY_MS_MAX = 15_000;

const HOUR_S = 3600;
const MINUTE_MS = 60_000;

/** For the longer ones, every node reads its history files, so they are polled only once a minute. */
export const PERIODS: [Period, ...Period[]] = [
  { label: "Hour", lastS: HOUR_S, everyMs: EVERY_MS.rarely },
  { label: "Day", lastS: 24 * HOUR_S, everyMs: MINUTE_MS },
  { label: "Week", lastS: 7 * 24 * HOUR_S, everyMs: MINUTE_MS },
];

export const MARKS: Record<MarkKind, { letter: string; name: string }> = {
  migration: { letter: "M", name: "Migration" },
  start: { letter: "R", name: "Start or restart" },
  snapshot: { letter: "S", name: "Snapshot" },
  backup: { letter: "B", name: "Backup" },
  pause: { letter: "P", name: "Pause" },
  "io-mode": { letter: "I", name: "I/O mode change" },
};

export const namesOf = (kinds: MarkKind[]): string => kinds.map((kind) => MARKS[kind].name).join(", ");

/** The steps that have marks. */
export function stepsOf(marks: Timeline["marks"]): { unixMs: number; kinds: MarkKind[] }[] {
  const steps = new Map<number, MarkKind[]>();
  marks.forEach(({ at_unix_ms, kind }) => steps.set(at_unix_ms, [...(steps.get(at_unix_ms) ?? []), kind]));
  return [...steps].map(([unixMs, kinds]) => ({ unixMs, kinds }));
}

const CLOCK = { hour: "2-digit", minute: "2-digit" } as const;
const TIME = new Intl.DateTimeFormat(undefined, CLOCK);
const DAY_AND_TIME = new Intl.DateTimeFormat(undefined, { ...CLOCK, month: "short", day: "numeric" });

/** Writes a time to the minute, with its day if the timeline is long enough to need that. */
export const timeIn = ({ from_unix_ms, until_unix_ms }: Timeline): ((unixMs: number) => string) =>
  (until_unix_ms - from_unix_ms > 12 * HOUR_S * 1000 ? DAY_AND_TIME : TIME).format;

/** 100% is one busy CPU. */
export const percent = (cpus: number): string => `${number(100 * cpus)}%`;
export const bytesPerS = (count: number): string => `${bytes(count)}/s`;
export const latency = (ms?: number | null): string => (ms == null ? NOTHING : `${number(ms)} ms`);
