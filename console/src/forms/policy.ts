// Policy values in the text form that the API reads back.
import type { MoveHow, Schemas } from "../api/types";

// Forms show these for a new object but never send them. tests/groups.spec.ts compares them with the cluster's.
export const GROUP_DEFAULTS: Schemas["GroupPolicy"] = {
  preferred: [],
  persistent: true,
  priority: 2000,
  start_after: [],
  start_after_delay_ms: 0,
  start_after_agent_ms: 0,
  failover_threshold: null,
  failover_period_ms: 21_600_000,
  vm_restart_delay_ms: null,
  failback: "never",
  anti_affinity: [],
  move_kind: "live",
};
export const RESOURCE_DEFAULTS: Schemas["ResourcePolicy"] = {
  restart_threshold: 1,
  restart_period_ms: 900_000,
  restart_delay_ms: 500,
  retry_after_ms: 3_600_000,
  affects_group: true,
  looks_alive_ms: null,
  is_alive_ms: null,
  pending_timeout_ms: 180_000,
  deadlock_timeout_ms: 300_000,
  separate_monitor: false,
};

export const MOVE_KINDS: Record<MoveHow, string> = {
  live: "Live migration",
  quick: "Save and resume",
  shutdown: "Shut down and restart",
};

const PRIORITIES: Record<number, string> = { 3000: "high", 2000: "medium", 1000: "low", 0: "no-auto-start" };
const UNITS_MS = { h: 3_600_000, min: 60_000, s: 1_000 };

export const priorityText = (priority: number): string => PRIORITIES[priority] ?? String(priority);

/** Never rounds. */
export function durationText(ms: number | null | undefined): string {
  if (ms == null) return "default";
  const [unit, size] = Object.entries(UNITS_MS).find(([, size]) => ms > 0 && ms % size === 0) ?? ["ms", 1];
  return `${ms / size}${unit}`;
}

export const retryText = (ms: number): string => (ms ? durationText(ms) : "never");
