// Uploads one file. After an interruption it continues at the offset that the volume has recorded.
import { Failure, path, query, request } from "../api/client";
import type { Schemas } from "../api/types";
import { parentOf } from "./paths";
import { BODY_BYTES_MAX, send, type Watcher } from "./send";

export type Upload = Schemas["Upload"];

const SAMPLE_BYTES = 2 ** 20;
/** Enough for a failover of the console's address. Progress resets the count. */
const RETRIES_MAX = 30;
const RETRY_MS = 2_000;
const TRANSIENT_STATUSES = [0, 429, 503, 504];

export interface Job {
  volume: string;
  /** The path on the volume. */
  target: string;
  file: File;
}

interface Observer extends Watcher {
  onStart: (id: string) => void;
  onRetry: (failure: Failure) => void;
}

/** Identifies the content by its modification time and both ends. Hashing all of it would take as long as the upload. */
async function sourceOf(file: File): Promise<string> {
  const ends = await new Blob([file.slice(0, SAMPLE_BYTES), file.slice(-SAMPLE_BYTES)])
    .arrayBuffer()
    .catch(() => {
      throw new Failure(422, `${file.name} has changed or cannot be read`, "Select the file again.");
    });
  // Cockpit can run without TLS, where the browser offers no hash function.
  const hash = isSecureContext ? new Uint8Array(await crypto.subtle.digest("SHA-256", ends)) : [];
  return `${file.lastModified}:${btoa(String.fromCharCode(...hash))}`;
}

/** Finds out what became of an upload whose last reply was lost. */
async function recover({ volume, target, file }: Job, lost: Upload): Promise<Upload> {
  const unfinished = await request<Upload[]>("GET", path`/v1/volumes/${volume}/uploads`);
  const found = unfinished.find(({ id }) => id === lost.id);
  if (found) return found;
  const { entries } = await request<Schemas["Directory"]>(
    "GET",
    path`/v1/volumes/${volume}/files` + query({ path: parentOf(target), contains: file.name }),
  );
  const wasLastRequest = lost.offset_bytes + BODY_BYTES_MAX >= file.size;
  const exists = entries.some(({ name, size_bytes }) => name === file.name && size_bytes === file.size);
  if (wasLastRequest && exists) return { ...lost, complete: true };
  throw new Failure(
    404,
    "the upload was discarded or finished elsewhere",
    "Check the directory, and upload the file again.",
  );
}

function sendNext(
  { volume, file }: Job,
  { id, offset_bytes }: Upload,
  { signal, onProgress }: Watcher,
): Promise<Upload> {
  onProgress(offset_bytes);
  return send(
    "PUT",
    path`/v1/volumes/${volume}/uploads/${id}` + query({ offset_bytes }),
    file.slice(offset_bytes, offset_bytes + BODY_BYTES_MAX),
    { signal, onProgress: (sentBytes) => onProgress(offset_bytes + sentBytes) },
  );
}

export async function upload(job: Job, observer: Observer): Promise<void> {
  let state: Upload | undefined;
  let conflictAt: number | undefined;
  for (let retries = 0; ; retries++) {
    try {
      observer.signal.throwIfAborted();
      const spec = { path: job.target, size_bytes: job.file.size, source: await sourceOf(job.file) };
      state = await (state
        ? recover(job, state)
        : request<Upload>("POST", path`/v1/volumes/${job.volume}/uploads`, spec));
      observer.onStart(state.id);
      for (; !state.complete; retries = 0) state = await sendNext(job, state, observer);
      return;
    } catch (error) {
      if (!(error instanceof Failure) || observer.signal.aborted || retries >= RETRIES_MAX) throw error;
      // An aborted request can still advance the offset, so a conflict is final only if it recurs at the same offset.
      if (error.status === 409 && conflictAt !== state?.offset_bytes) conflictAt = state?.offset_bytes;
      else if (!TRANSIENT_STATUSES.includes(error.status)) throw error;
      observer.onRetry(error);
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}
