// Shows each order. A success without warnings or notes disappears; anything else stays until it is dismissed.
import { Alert, AlertActionCloseButton, AlertActionLink, Progress, Spinner } from "@patternfly/react-core";
import { Fragment, useEffect } from "react";
import { path } from "../api/client";
import { dismiss, type Order, order, useOrders } from "../api/orders";
import { findingsOf, succeededIn } from "../api/results";
import { FindingList } from "../parts/FindingList";

const SUCCESS_SHOWN_MS = 8_000;
const VMS_SHOWN = 20;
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

function Followed({ given }: { given: Order }) {
  const { key, title, state, task, notes, progress } = given;
  const findings = findingsOf(given);
  const warns = state === "done" && findings.warnings.length > 0;
  const vms = given.namesVms ? succeededIn(task) : [];
  const isTransient = state === "done" && notes.length === 0 && !warns && vms.length === 0;
  useEffect(() => {
    if (!isTransient) return;
    const timer = setTimeout(() => dismiss(key), SUCCESS_SHOWN_MS);
    return () => clearTimeout(timer);
  }, [isTransient, key]);
  const runs = state === "running";

  return (
    <Alert
      variant={warns ? "warning" : VARIANTS[state]}
      component="p"
      title={runs ? title : `${title}: ${state}${warns ? ", with warnings" : ""}`}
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
          <p className="clamped">{task.progress || "In progress"}</p>
          {task.percent != null && (
            <Progress size="sm" measureLocation="outside" value={task.percent} aria-label={title} />
          )}
        </div>
      )}
      {progress && <p className="clamped">{progress}</p>}
      <FindingList of={findings} />
      {vms.length > 0 && (
        <p>
          VMs:{" "}
          {vms.slice(0, VMS_SHOWN).map((vm, index) => (
            <Fragment key={vm}>
              {index > 0 && ", "}
              <a href={path`#/vms/${vm}`}>{vm}</a>
            </Fragment>
          ))}
          {vms.length > VMS_SHOWN && ` and ${vms.length - VMS_SHOWN} more, up to ${vms.at(-1)}`}
        </p>
      )}
      {given.isUnchanged && notes.length === 0 && <p>No change was needed.</p>}
    </Alert>
  );
}
