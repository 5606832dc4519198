// What a request has to tell its user, by urgency.
import { worded } from "./remedies";
import type { Schemas, Task } from "./types";

/** `BatchOutcome`. The schema lacks it, because it gives no types for the results of tasks. */
interface Outcome {
  vm: string;
  error?: string | null;
  warning?: string | null;
}
type Problem = Pick<Schemas["Problem"], "detail" | "next">;

const WARNING = "warning: ";

export interface Findings {
  /** What has failed, and then for which VMs. */
  failures: string[];
  /** What to do about the failures. */
  next?: string;
  warnings: string[];
  notes: string[];
}

/** A batch is recognised by the shape of its result. */
function outcomesOf(task?: Task | null): Outcome[] {
  const result: unknown = task?.result;
  return Array.isArray(result) ? result.filter((of) => typeof of?.vm === "string") : [];
}

export const succeededIn = (task?: Task | null): string[] =>
  outcomesOf(task).flatMap(({ vm, error }) => (error ? [] : [vm]));

/** One line for all VMs that have the same text. */
function linesOf(outcomes: Outcome[], field: "error" | "warning"): string[] {
  const vms = new Map<string, string[]>();
  for (const { vm, [field]: text } of outcomes) if (text) vms.set(text, [...(vms.get(text) ?? []), vm]);
  return [...vms].map(([text, names]) => `${names.join(", ")}: ${text}`);
}

export function findingsOf(of: { task?: Task | null; problem?: Problem | null; notes?: string[] }): Findings {
  const { problem } = of;
  const word = (text: string): string => worded(text, of.task?.remedies);
  const notes = (of.notes ?? []).map(word);
  const outcomes = outcomesOf(of.task);
  const [errors, detail] = [linesOf(outcomes, "error"), problem?.detail.split("\n") ?? []];
  return {
    // The detail repeats the errors below its first line, but is cut short if there are many.
    failures: (errors.length > 0 ? [...detail.slice(0, 1), ...errors] : detail).map(word),
    next: problem ? word(problem.next) : undefined,
    warnings: [
      ...notes.filter((note) => note.startsWith(WARNING)).map((note) => note.slice(WARNING.length)),
      ...linesOf(outcomes, "warning").map(word),
    ],
    notes: notes.filter((note) => !note.startsWith(WARNING)),
  };
}
