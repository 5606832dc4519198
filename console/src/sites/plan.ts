// A failover plan in words.
import { useEffect, useReducer } from "react";
import { EVERY_MS } from "../api/poll";
import type { FailoverStep } from "../api/types";
import { NOTHING } from "../format";
import { countedVms } from "../vms/names";

export const ACTIONS: Record<FailoverStep["action"], string> = {
  start: "start",
  create: "create, stopped",
  removed: "skip: removed",
  "no-replica": "skip: no replica",
  present: "skip: is here",
  refused: "refused",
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

export const having = (steps: FailoverStep[], ...actions: FailoverStep["action"][]): FailoverStep[] =>
  steps.filter(({ action }) => actions.includes(action));

/** Without the VMs that this cluster has already. The site's state says where those are. */
export const outstanding = (steps: FailoverStep[]): FailoverStep[] =>
  steps.filter(({ action }) => action !== "present");

/** Which of the VM's writes would arrive. */
export function writesOf({ action, lossless }: FailoverStep): string {
  if (action === "removed" || action === "no-replica") return NOTHING;
  return lossless ? "all" : "until the replica";
}

/** What these VMs would lose. */
export function losses(steps: FailoverStep[]): string {
  if (steps.length === 0) return "";
  const lossy = steps.filter(({ lossless }) => !lossless);
  if (lossy.length === 0) return "The other site responds, so no writes are lost.";
  const times = lossy.flatMap((step) => step.replica_unix_ms ?? []);
  const oldest = times.length > 0 ? ` The oldest replica is ${age(Math.min(...times))} old.` : "";
  return `The writes since the last replica are lost for ${countedVms(lossy.length)}.${oldest}`;
}

export function summary(steps: FailoverStep[]): string {
  const count = (...actions: FailoverStep["action"][]): number => having(steps, ...actions).length;
  const parts: [number, string][] = [
    [count("start"), `starts ${countedVms(count("start"))}`],
    [count("create"), `creates ${countedVms(count("create"))} without a start`],
    [count("refused"), `refuses ${countedVms(count("refused"))}`],
    [count("no-replica"), `skips ${countedVms(count("no-replica"))} without a replica`],
    [count("removed"), `skips ${countedVms(count("removed"))} that the other site has removed`],
  ];
  const told = parts.filter(([vms]) => vms > 0).map(([, text]) => text);
  if (told.length === 0) return "No VM is left to fail over.";
  return `A failover ${new Intl.ListFormat("en").format(told)}. ${losses(having(steps, "start", "create", "refused"))}`;
}
