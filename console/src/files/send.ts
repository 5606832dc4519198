// A request with a binary body. Unlike fetch, XMLHttpRequest reports the progress of sending.
import { Failure, type Method, SESSION_ENDED } from "../api/client";
import { fetchByCockpit, inCockpit } from "../api/cockpit";

/** Cockpit's bridge holds a whole request in memory, and reports no progress within it. */
export const BODY_BYTES_MAX = (inCockpit ? 4 : 64) * 2 ** 20;
const STALL_MS_MAX = 60_000;

export interface Watcher {
  signal: AbortSignal;
  onProgress: (sentBytes: number) => void;
}

function sendDirectly(
  method: Method,
  at: string,
  body: Blob,
  { signal, onProgress }: Watcher,
): Promise<Response> {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    request.open(method, `.${at}`);
    request.upload.onprogress = ({ loaded }) => onProgress(loaded);
    request.onload = () => resolve(new Response(request.responseText, { status: request.status }));
    request.onerror = request.onabort = reject;
    signal.addEventListener("abort", () => request.abort());
    request.send(body);
  });
}

async function sendByCockpit(method: Method, at: string, body: Blob, { signal }: Watcher): Promise<Response> {
  const bytes = new Uint8Array(await body.arrayBuffer());
  signal.throwIfAborted();
  return fetchByCockpit(at, { method, body: bytes, signal });
}

export async function send<T>(method: Method, at: string, body: Blob, watcher: Watcher): Promise<T> {
  watcher.signal.throwIfAborted();
  const stop = new AbortController();
  const abort = (): void => stop.abort();
  let timer = setTimeout(abort, STALL_MS_MAX);
  function onProgress(sentBytes: number): void {
    clearTimeout(timer);
    timer = setTimeout(abort, STALL_MS_MAX);
    watcher.onProgress(sentBytes);
  }
  watcher.signal.addEventListener("abort", abort);
  try {
    const response = await (inCockpit ? sendByCockpit : sendDirectly)(method, at, body, {
      signal: stop.signal,
      onProgress,
    });
    const reply = await response.json();
    if (response.ok) return reply;
    if (response.status === 401) dispatchEvent(new Event(SESSION_ENDED));
    throw new Failure(response.status, reply.detail, reply.next);
  } catch (error) {
    if (error instanceof Failure) throw error;
    throw new Failure(0, "the connection to the node was lost", "Resume the upload when the node responds.");
  } finally {
    clearTimeout(timer);
    watcher.signal.removeEventListener("abort", abort);
  }
}
