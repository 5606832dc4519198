// The state of a form's request: in progress, or failed with a reason.
import { useRef, useState } from "react";
import { Failure } from "./client";

export interface Attempt {
  isBusy: boolean;
  failure?: Failure;
  /** Returns whether `work` succeeded. Does nothing while earlier work is in progress. */
  run: (work: () => unknown) => Promise<boolean>;
  /** Removes the failure, because the input that it was about has changed. */
  clear: () => void;
}

export function useAttempt(): Attempt {
  const [state, setState] = useState<Omit<Attempt, "run" | "clear">>({ isBusy: false });
  const isRunning = useRef(false);
  async function run(work: () => unknown): Promise<boolean> {
    if (isRunning.current) return false;
    isRunning.current = true;
    setState({ isBusy: true });
    try {
      await work();
      setState({ isBusy: false });
      return true;
    } catch (error) {
      const failure = error instanceof Failure ? error : new Failure(0, String(error), "Reload the page.");
      setState({ isBusy: false, failure });
      return false;
    } finally {
      isRunning.current = false;
    }
  }
  const clear = (): void => setState((earlier) => (earlier.failure ? { isBusy: earlier.isBusy } : earlier));
  return { ...state, run, clear };
}
