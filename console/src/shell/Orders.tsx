// Follows each order to its end. A success goes away by itself; a failure stays until it is dismissed.
import { Alert, AlertActionCloseButton, AlertActionLink, Progress, Spinner } from "@patternfly/react-core";
import { useEffect, useState } from "react";
import { path } from "../api/client";
import { dismiss, type Order, order, useOrders } from "../api/orders";
import { EVERY_MS, refresh, usePoll } from "../api/poll";
import type { Task } from "../api/types";
import { sentence } from "../format";
import { Prose } from "../parts/Prose";

const SUCCESS_SHOWN_MS = 8_000;
const LOST = {
  detail: "the node that ran this task no longer responds here",
  next: "The operation may have continued. Check the events for its outcome.",
};
const VARIANTS = {
  running: "info",
  done: "success",
  cancelled: "warning",
  unknown: "warning",
  failed: "danger",
  refused: "danger",
} as const;

export function Orders() {
  return (
    <section className="orders" aria-label="Tasks" aria-live="polite">
      {useOrders().map((given) => (
        <Followed key={given.key} given={given} />
      ))}
    </section>
  );
}

interface Outcome {
  state: keyof typeof VARIANTS;
  task?: Task;
  problem?: typeof LOST | null;
}

function useOutcome({ change, failure }: Order): Outcome {
  const [hasEnded, setEnded] = useState(false);
  const polled = usePoll<Task>(
    change?.task && !hasEnded ? path`/v1/tasks/${change.task.id}` : undefined,
    EVERY_MS.one,
  );
  const task = polled.data ?? change?.task;
  const isLost = polled.failure?.status === 404;
  if (!hasEnded && (isLost || (task && task.state !== "running"))) setEnded(true);

  if (failure)
    return { state: [0, 500, 504].includes(failure.status) ? "unknown" : "refused", problem: failure };
  if (isLost) return { state: "unknown", problem: LOST };
  if (task) return { state: task.state, task, problem: task.problem };
  return { state: change ? "done" : "running" };
}

function Followed({ given }: { given: Order }) {
  const { key, title } = given;
  const { state, task, problem } = useOutcome(given);
  useEffect(() => {
    if (state !== "done") return;
    refresh();
    const timer = setTimeout(() => dismiss(key), SUCCESS_SHOWN_MS);
    return () => clearTimeout(timer);
  }, [state, key]);
  const runs = state === "running";

  return (
    <Alert
      variant={VARIANTS[state]}
      component="p"
      title={runs ? title : `${title}: ${state}`}
      customIcon={runs ? <Spinner size="md" aria-hidden /> : undefined}
      actionClose={<AlertActionCloseButton onClose={() => dismiss(key)} />}
      actionLinks={
        runs &&
        task?.can_cancel && (
          <AlertActionLink
            onClick={() => order("Request cancellation", "POST", path`/v1/tasks/${task.id}/cancel`)}
          >
            Cancel
          </AlertActionLink>
        )
      }
    >
      {runs && task && (
        <div aria-live="off">
          <p className="clamped">{task.progress}</p>
          {task.percent != null && (
            <Progress size="sm" measureLocation="outside" value={task.percent} aria-label={title} />
          )}
        </div>
      )}
      {problem && (
        <>
          <Prose text={sentence(problem.detail)} />
          <Prose text={problem.next} />
        </>
      )}
    </Alert>
  );
}
