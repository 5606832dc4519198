// The uploads of this browser tab. They run one at a time, and continue while the user visits other pages.
import { useEffect, useSyncExternalStore } from "react";
import { Failure } from "../api/client";
import { reportFailure } from "../api/orders";
import { refresh } from "../api/poll";
import { type Job, upload } from "./upload";

const TRANSFERS_MAX = 100;

export interface Transfer extends Job {
  key: number;
  state: "waiting" | "sending" | "paused" | "failed" | "done";
  sentBytes: number;
  /** The upload on the volume, once it has started. */
  id?: string;
  /** Why it has failed, or why it is being retried. */
  failure?: Failure;
  onDone?: () => void;
}

let transfers: Transfer[] = [];
let nextKey = 0;
let running: { key: number; stop: AbortController } | undefined;
const listeners = new Set<() => void>();
/** The lists of transfers that are on the page. */
const shown = new Set<{ volume: string }>();

function set(next: Transfer[]): void {
  transfers = next;
  listeners.forEach((listener) => listener());
  const waiting = transfers.find(({ state }) => state === "waiting");
  if (waiting && !running) void run(waiting);
}

function update(key: number, change: Partial<Transfer>): void {
  set(transfers.map((transfer) => (transfer.key === key ? { ...transfer, ...change } : transfer)));
}

const confirmLeaving = (event: Event): void => event.preventDefault();

function reportUnlessShown({ volume, target }: Job, failure: Failure): void {
  // An ended session shows the sign-in page, and its next user may be another one.
  if (failure.status === 401 || [...shown].some((list) => list.volume === volume)) return;
  reportFailure(`Upload ${target} to ${volume}`, failure);
}

async function run({ key, onDone, ...job }: Transfer): Promise<void> {
  const stop = new AbortController();
  let outcome: Partial<Transfer> = { state: "done", sentBytes: job.file.size, failure: undefined };
  running = { key, stop };
  update(key, { state: "sending" });
  addEventListener("beforeunload", confirmLeaving);
  try {
    await upload(job, {
      signal: stop.signal,
      onStart: (id) => update(key, { id, failure: undefined }),
      onProgress: (sentBytes) => update(key, { sentBytes }),
      onRetry: (failure) => update(key, { failure }),
    });
    onDone?.();
  } catch (error) {
    const failure = error instanceof Failure ? error : new Failure(0, String(error), "Reload the page.");
    outcome = stop.signal.aborted ? {} : { state: "failed", failure };
    if (!stop.signal.aborted) reportUnlessShown(job, failure);
  }
  removeEventListener("beforeunload", confirmLeaving);
  running = undefined;
  update(key, outcome);
  refresh();
}

function subscribe(listener: () => void): () => void {
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

export const useTransfers = (): Transfer[] => useSyncExternalStore(subscribe, () => transfers);
export const isActive = ({ state }: Transfer): boolean => state === "waiting" || state === "sending";
export const resume = (key: number): void => update(key, { state: "waiting", failure: undefined });
export const forget = (key: number): void => set(transfers.filter((transfer) => transfer.key !== key));

/** The transfers to a volume, for a component that displays their failures. */
export function useShownTransfers(volume: string): Transfer[] {
  useEffect(() => {
    const list = { volume };
    shown.add(list);
    return () => void shown.delete(list);
  }, [volume]);
  return useTransfers().filter((transfer) => transfer.volume === volume);
}

export function pause(key: number): void {
  if (running?.key === key) running.stop.abort();
  update(key, { state: "paused", failure: undefined });
}

/** Queues all of the jobs, or throws. They replace finished transfers, and stopped ones with the same target. */
export function enqueue(jobs: (Job & Pick<Transfer, "onDone">)[]): void {
  const isRepeated = (old: Job): boolean =>
    jobs.some(({ volume, target }) => volume === old.volume && target === old.target);
  const kept = transfers.filter((old) => isActive(old) || (old.state !== "done" && !isRepeated(old)));
  if (kept.length + jobs.length > TRANSFERS_MAX) {
    throw new Failure(429, `the upload queue is limited to ${TRANSFERS_MAX} files`, "Select fewer files.");
  }
  set([
    ...kept,
    ...jobs.map((job): Transfer => ({ ...job, key: nextKey++, state: "waiting", sentBytes: 0 })),
  ]);
}
