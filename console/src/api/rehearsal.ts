// Has the API check a wizard's input while it is typed.
import { useEffect, useState } from "react";
import { type Failure, request } from "./client";
import type { Schemas } from "./types";

const TYPING_PAUSE_MS = 300;
const REFUSALS = [404, 409, 422];

export interface Verdict {
  /** The API has answered for this input, and has not refused it. */
  isAccepted: boolean;
  refusal?: Failure;
}

/** Without a rehearsal, nothing is asked. An outage counts as acceptance, since the real request reports it. */
export function useRehearsal(rehearsal: Schemas["Rehearsal"] | undefined): Verdict {
  const input = JSON.stringify(rehearsal);
  const [answer, setAnswer] = useState<{ input: string; refusal?: Failure }>();
  useEffect(() => {
    if (input === undefined) return;
    let isCurrent = true;
    async function ask(): Promise<void> {
      const failure = await request("POST", "/v1/rehearsals", JSON.parse(input)).then(
        () => undefined,
        (failure: Failure) => failure,
      );
      if (isCurrent)
        setAnswer({ input, refusal: failure && REFUSALS.includes(failure.status) ? failure : undefined });
    }
    const timer = setTimeout(ask, TYPING_PAUSE_MS);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [input]);
  const current = answer?.input === input ? answer : undefined;
  return { isAccepted: !!current && !current.refusal, refusal: current?.refusal };
}
