// The domain membership of a network name: its status, and the verbs that change it.
import { useEffect, useRef, useState } from "react";
import { Failure, path, request } from "../api/client";
import { isHidden } from "../api/cockpit";
import { EVERY_MS, type Polled } from "../api/poll";

/** Longer than csvd's `CONTROL_LIMIT`, because aborting a request does not remove its verb from the queue. */
const VERB_MS_MAX = 160_000;

/** The reply to `status` and to each domain verb. */
export interface Membership {
  name: string;
  /** Null until the resource has restarted with the property `domain`. */
  domain: string | null;
  joined: boolean;
  workgroup: string | null;
  warnings: string[];
}

async function control(name: string, verb: string, args?: object): Promise<Membership> {
  const body = { verb, arguments: args };
  const { output } = await request<{ output: Membership }>(
    "POST",
    path`/v1/resources/${name}/control`,
    body,
    VERB_MS_MAX,
  );
  return output;
}

/** Verbs wait for a running health check, so a page that is reopened shares the outstanding `status` call. */
const outstanding = new Map<string, Promise<Membership>>();

function status(name: string): Promise<Membership> {
  const call = outstanding.get(name) ?? control(name, "status").finally(() => outstanding.delete(name));
  outstanding.set(name, call);
  return call.catch((failure: Failure) => {
    throw failure.status === 0 ? new Failure(0, failure.detail, "The console keeps trying.") : failure;
  });
}

export function useMembership(
  name: string,
): [Polled<Membership>, (verb: string, args?: object) => Promise<void>] {
  const [polled, setPolled] = useState<Polled<Membership>>({});
  const verbsDone = useRef(0);
  useEffect(() => {
    let timer: number | undefined;
    let isStopped = false;
    async function poll(): Promise<void> {
      const before = verbsDone.current;
      try {
        if (isHidden()) return;
        const data = await status(name);
        // The reply of a verb that finished meanwhile may be newer.
        if (!isStopped && verbsDone.current === before) setPolled({ data });
      } catch (failure) {
        if (!isStopped) setPolled(({ data }) => ({ data, failure: failure as Failure }));
      } finally {
        if (!isStopped) timer = window.setTimeout(poll, EVERY_MS.rarely);
      }
    }
    void poll();
    return () => {
      isStopped = true;
      clearTimeout(timer);
    };
  }, [name]);
  async function send(verb: string, args?: object): Promise<void> {
    const data = await control(name, verb, args);
    verbsDone.current++;
    setPolled({ data });
  }
  return [polled, send];
}
