// A failover plan in words.
import { useEffect, useReducer } from "react";
import { EVERY_MS } from "../api/poll";
import type { FailoverStep } from "../api/types";

export const ACTIONS: Record<FailoverStep["action"], string> = {
  start: "start",
  create: "create, stopped",
  removed: "skip: removed",
  "no-replica": "skip: no replica",
  present: "skip: is here",
};

/** Keeps the ages current. While the other site is down, the plan does not change, so polling renders nothing. */
export function useAging(): void {
  const [, render] = useReducer((count: number) => count + 1, 0);
  useEffect(() => {
    const timer = setInterval(render, EVERY_MS.rarely);
    return () => clearInterval(timer);
  }, []);
}

export function age(unixMs: number): string {
  const seconds = Math.max(0, Math.floor((Date.now() - unixMs) / 1000));
  if (seconds < 120) return `${seconds} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 120) return `${minutes} min`;
  const hours = Math.floor(minutes / 60);
  return hours < 48 ? `${hours} h` : `${Math.floor(hours / 24)} days`;
}

export function summary(steps: FailoverStep[]): string {
  const having = (action: FailoverStep["action"]): FailoverStep[] =>
    steps.filter((it) => it.action === action);
  const [started, created] = [having("start"), having("create")];
  const times = [...started, ...created].flatMap((step) => step.replica_unix_ms ?? []);
  return [
    `A failover starts ${started.length} of ${steps.length} VMs, creates ${created.length} without starting them,`,
    `and skips ${steps.length - started.length - created.length}, of which ${having("no-replica").length} for lack of a replica.`,
    ...(times.length ? [`The oldest replica that it uses is ${age(Math.min(...times))} old.`] : []),
  ].join(" ");
}
