// The change requests of this browser tab. They stay visible while the user moves between pages.
import { useSyncExternalStore } from "react";
import { remember, toAdopt } from "./adoption";
import { Failure, failureOf, type Method, request } from "./client";
import { refresh } from "./poll";
import { followTask } from "./tasks";
import type { Change, Task } from "./types";

const ORDERS_MAX = 50;

export interface Order {
  key: number;
  title: string;
  state: Task["state"] | "refused" | "unknown";
  notes: string[];
  /** The requested state already applied. */
  isUnchanged?: boolean;
  /** It lists the VMs for which its batch has succeeded. */
  namesVms?: boolean;
  task?: Task | null;
  /** The stage of work that is no task. */
  progress?: string;
  problem?: Pick<Failure, "status" | "detail" | "next"> | null;
}

type Arguments = [title: string, method: Method, at: string, body?: object];

let orders: Order[] = [];
let nextKey = 0;
const listeners = new Set<() => void>();

function set(next: Order[]): void {
  orders = next.slice(-ORDERS_MAX);
  remember(orders.flatMap(({ state, task }) => (state === "running" && task ? [task.id] : [])));
  listeners.forEach((listener) => listener());
}

function subscribe(listener: () => void): () => void {
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

export const useOrders = (): Order[] => useSyncExternalStore(subscribe, () => orders);
export const dismiss = (key: number): void => set(orders.filter((order) => order.key !== key));
export const dismissAll = (): void => set([]);

function add(title: string): Order {
  const added: Order = { key: nextKey++, title, state: "running", notes: [] };
  set([...orders, added]);
  return added;
}

/** A dismissed order returns if it has a problem. */
function update(changed: Order): Order {
  if (changed.problem) set([...orders.filter(({ key }) => key !== changed.key), changed]);
  else set(orders.map((order) => (order.key === changed.key ? changed : order)));
  return changed;
}

async function follow(added: Order, change: Change): Promise<Order> {
  let latest = { ...added, notes: change.notes ?? [] };
  const show = (task: Task): void => {
    const notes = [...new Set([...latest.notes, ...(task.notes ?? [])])];
    const isUnchanged = (task.result as { changed?: boolean } | null | undefined)?.changed === false;
    latest = update({ ...latest, task, notes, state: task.state, problem: task.problem, isUnchanged });
  };
  refresh();
  if (!change.task) return update({ ...latest, state: "done", isUnchanged: change.changed === false });
  await followTask(change.task, show).catch((problem: Failure) => {
    latest = { ...latest, state: "unknown", problem };
    if (problem.status !== 401) update(latest);
  });
  refresh();
  return latest;
}

/** Sends a request and returns whether it was accepted. A refusal appears in the task list. */
export async function order(...[title, ...call]: Arguments): Promise<boolean> {
  const added = add(title);
  try {
    void follow(added, await request<Change>(...call));
    return true;
  } catch (error) {
    const problem = error as Failure;
    update({ ...added, problem, state: [0, 500, 504].includes(problem.status) ? "unknown" : "refused" });
    refresh();
    return false;
  }
}

/** After a conflict the page is read again, so that a reopened dialog shows the other user's change. */
function send(method: Method, at: string, body?: object): Promise<Change> {
  return request<Change>(method, at, body).catch((failure: Failure) => {
    if (failure.status === 412) refresh();
    throw failure;
  });
}

/** Like `order`, but throws the refusal, so that a form can show it next to the user's input. */
export async function submit(...[title, ...call]: Arguments): Promise<Change> {
  const change = await send(...call);
  void follow(add(title), change);
  return change;
}

/** Like `submit`, but waits for the task and returns its result. Throws unless the task succeeds. */
export const complete = <T = unknown>(...call: Arguments): Promise<T> => completeAs<T>({}, call);

/** Like `complete`, for a batch that creates VMs. Their names stay on the screen. */
export const createVms = (...call: Arguments): Promise<unknown> => completeAs({ namesVms: true }, call);

async function completeAs<T>(kind: Pick<Order, "namesVms">, [title, ...call]: Arguments): Promise<T> {
  const change = await send(...call);
  const { state, task, problem } = await follow({ ...add(title), ...kind }, change);
  if (state === "done") return task?.result as T;
  throw problem
    ? failureOf(problem.status, { ...problem, remedies: task?.remedies })
    : new Failure(409, "the task was cancelled", "The audit trail shows by whom.");
}

/**
 * Like `submit`, for work that continues after the reply but is no task. `watch` returns the notes when the work has
 * finished, and throws a `Failure` if its outcome is unknown.
 */
export async function submitAndWatch(
  watch: (show: (progress: string) => void) => Promise<string[]>,
  ...[title, ...call]: Arguments
): Promise<void> {
  const { notes = [] } = await send(...call);
  const added = { ...add(title), notes };
  refresh();
  void watch((progress) => update({ ...added, progress })).then(
    (last) => update({ ...added, state: "done", notes: [...notes, ...last] }),
    (problem: Failure) => update({ ...added, state: "unknown", problem }),
  );
}

/** Shows the failure of background work that no form or page displays. */
export function reportFailure(title: string, problem: Failure): void {
  update({ key: nextKey++, title, state: "failed", notes: [], problem });
}

/** Finds the user's tasks after a page reload. */
export async function adoptTasks(user: string): Promise<void> {
  for (const task of toAdopt(await request<Task[]>("GET", "/v1/tasks").catch(() => []), user)) {
    if (!orders.some((order) => order.task?.id === task.id))
      void follow(add(task.title), { changed: true, task });
  }
}
