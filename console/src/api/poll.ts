// Keeps an answer fresh for as long as somebody looks at it. Polling keeps no state on the node, so any other
// node can answer the next request.
import { useEffect, useState } from "react";
import { type Failure, request } from "./client";
import { isHidden } from "./cockpit";

/** A failed path must show within 2 s, and csvfs takes up to one of them. Long lists cost csvd the most. */
export const EVERY_MS = { modes: 500, one: 1_000, list: 2_000, rarely: 10_000 };

const REFRESH = "csvfs-refresh";

/** The last answer stays when a later request fails. */
export interface Polled<T> {
  data?: T;
  failure?: Failure;
}

/** Has everything on the page read anew, after an order. */
export const refresh = () => dispatchEvent(new Event(REFRESH));

export function usePoll<T>(at: string | undefined, everyMs: number, limitMs?: number): Polled<T> {
  const [polled, setPolled] = useState<Polled<T>>({});
  useEffect(() => {
    if (at === undefined) return;
    let timer: number | undefined;
    let shown: string | undefined;
    let isAsking = false;
    let isOutdated = false;
    let hasEnded = false;
    const ask = async () => {
      // A reply that is under way may predate the change that caused this refresh.
      isOutdated = isAsking;
      if (isAsking) return;
      clearTimeout(timer);
      isAsking = true;
      try {
        if (isHidden()) return;
        const data = await request<T>("GET", at, undefined, limitMs);
        const text = JSON.stringify(data);
        if (!hasEnded && text !== shown) setPolled({ data });
        shown = text;
      } catch (failure) {
        shown = undefined;
        if (!hasEnded) setPolled(({ data }) => ({ data, failure: failure as Failure }));
      } finally {
        isAsking = false;
        if (!hasEnded) timer = window.setTimeout(ask, isOutdated ? 0 : shown ? everyMs : EVERY_MS.one);
      }
    };
    void ask();
    addEventListener(REFRESH, ask);
    return () => {
      hasEnded = true;
      clearTimeout(timer);
      removeEventListener(REFRESH, ask);
    };
  }, [at, everyMs, limitMs]);
  return polled;
}
