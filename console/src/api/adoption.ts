// Which tasks a freshly loaded page follows. The API lists the subtasks of a batch like any other task of its user.
import type { Task } from "./types";

const KEY = "csvfs-followed-tasks";

/** The IDs of the tasks that this browser tab was following before it was reloaded. */
const followed = recall();

function recall(): string[] {
  try {
    return sessionStorage.getItem(KEY)?.split(" ") ?? [];
  } catch {
    return [];
  }
}

export function remember(ids: string[]): void {
  try {
    sessionStorage.setItem(KEY, ids.join(" "));
  } catch {
    // The browser denies storage. A reload then finds only the oldest tasks.
  }
}

/**
 * Those that this tab was following, even if they have ended since, and the user's oldest running task on each node.
 * That is no subtask, since a subtask begins on the node of its batch, and later. `tasks` are oldest first.
 */
export function toAdopt(tasks: Task[], user: string): Task[] {
  const own = tasks.filter((task) => task.user === user);
  const running = own.filter(({ state }) => state === "running");
  const earlier = followed.splice(0);
  return own.filter(
    (task) => earlier.includes(task.id) || task === running.find(({ node }) => node === task.node),
  );
}
