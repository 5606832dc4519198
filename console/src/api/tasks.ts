// Follows a task to its end, also when the console's address moves to another node.
import { Failure, path, request } from "./client";
import { EVERY_MS } from "./poll";
import type { Change, Task } from "./types";

const FIRST_POLL_MS = 100;
/** Consecutive failed polls. They take at least two minutes, which outlasts a failover. */
const FAILURES_MAX = 120;
const TRANSIENT = [0, 408, 429, 502, 503, 504];

/** Calls `show` with each state of the task. Throws a `Failure` if the outcome cannot be determined. */
export async function followTask(first: Task, show: (task: Task) => void): Promise<void> {
  let task = first;
  let failures = 0;
  show(task);
  for (let waitMs = FIRST_POLL_MS; task.state === "running"; waitMs = Math.min(2 * waitMs, EVERY_MS.one)) {
    await new Promise((resolve) => setTimeout(resolve, waitMs));
    try {
      task = await poll(task);
      failures = 0;
      show(task);
    } catch (error) {
      const { status, detail } = error as Failure;
      if (TRANSIENT.includes(status) && ++failures < FAILURES_MAX) continue;
      const next = "The operation may have continued. Check the events for its outcome.";
      throw new Failure(status, `the task can no longer be followed: ${detail}`, next);
    }
  }
}

// Only its own node knows a task that was begun without quorum. Any other node replies with 404 and takes over the wait.
async function poll(task: Task): Promise<Task> {
  try {
    return await request<Task>("GET", path`/v1/tasks/${task.id}`);
  } catch (error) {
    if ((error as Failure).status !== 404 || !task.awaits) throw error;
    const resumed = await request<Change>("POST", "/v1/tasks", task.awaits);
    return resumed.task ?? { ...task, state: "done" };
  }
}
