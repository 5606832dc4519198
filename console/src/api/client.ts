// Requests to the API. Each has a deadline, and whatever goes wrong is thrown as a `Failure`.
import { fetchByCockpit, inCockpit } from "./cockpit";
import { type Advice, worded } from "./remedies";

export type Method = "GET" | "PUT" | "PATCH" | "POST" | "DELETE";

// A dead node answers nothing, so reads give up early and find the node that has taken its address.
const READ_MS_MAX = 5_000;
const ORDER_MS_MAX = 60_000;

/** The window gets this event when the API no longer knows who asks. */
export const SESSION_ENDED = "csvfs-session-ended";

export class Failure extends Error {
  /** The status is 0 when there was no answer. */
  constructor(
    readonly status: number,
    readonly detail: string,
    readonly next: string,
  ) {
    super(detail);
  }
}

/** A problem of the API, in the console's words. */
export const failureOf = (
  status: number,
  { detail, next, remedies }: { detail: string; next: string; remedies?: Advice[] },
): Failure => new Failure(status, worded(detail, remedies), worded(next, remedies));

/** Escapes the names in a path: path`/v1/vms/${name}`. */
export const path = (parts: TemplateStringsArray, ...names: string[]) =>
  String.raw(parts, ...names.map(encodeURIComponent));

/** A query string with its `?`, without the undefined parameters. */
export function query(parameters: Record<string, string | number | boolean | undefined>): string {
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined);
  return given.length ? `?${new URLSearchParams(given.map(([name, value]) => [name, String(value)]))}` : "";
}

/** A change that is refused if its object no longer has this revision. */
export class Conditional {
  constructor(
    readonly body: object,
    readonly revision?: number | null,
  ) {}
}

export async function request<T>(
  method: Method,
  at: string,
  body?: object,
  limitMs = method === "GET" ? READ_MS_MAX : ORDER_MS_MAX,
  headers?: Record<string, string>,
): Promise<T> {
  const deadline = new AbortController();
  const timer = setTimeout(() => deadline.abort(), limitMs);
  const edit = body instanceof Conditional ? body : body && new Conditional(body);
  const options: RequestInit = {
    method,
    headers: {
      ...headers,
      ...(edit && { "Content-Type": "application/json" }),
      ...(edit?.revision != null && { "If-Match": `"${edit.revision}"` }),
    },
    body: edit && JSON.stringify(edit.body),
    cache: "no-store",
    keepalive: method === "DELETE",
    signal: deadline.signal,
  };
  try {
    const response = await (inCockpit ? fetchByCockpit(at, options) : fetch(`.${at}`, options));
    const answer = await response.json();
    if (response.ok) return answer;
    if (response.status === 401 && at.startsWith("/v1/")) dispatchEvent(new Event(SESSION_ENDED));
    if (response.status === 412)
      throw new Failure(412, answer.detail, "Close this dialog, and open it again to see the change.");
    throw failureOf(response.status, answer);
  } catch (error) {
    if (error instanceof Failure) throw error;
    const next =
      method === "GET"
        ? "The console keeps trying; what it shows may be out of date."
        : "The request may have been applied. Check before you repeat it.";
    throw new Failure(0, "the node does not respond", next);
  } finally {
    clearTimeout(timer);
  }
}

/** A read that is too expensive to poll. It may take as long as a change, and is not repeated. */
export const readOnce = <T>(at: string, headers?: Record<string, string>): Promise<T> =>
  request<T>("GET", at, undefined, ORDER_MS_MAX, headers).catch((failure: Failure) => {
    throw failure.status === 0 ? new Failure(0, failure.detail, "Try again.") : failure;
  });
