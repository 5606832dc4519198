// What a failover to this site would do.
import { Alert } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import { worded } from "../api/remedies";
import type { FailoverStep, Site } from "../api/types";
import { dateTime, NOTHING, sentence } from "../format";
import { DialogAction } from "../parts/Dialog";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { State } from "../parts/State";
import { someOf } from "../vms/names";
import { namesAt } from "./places";
import { ACTIONS, age, having, outstanding, summary, useAging, writesOf } from "./plan";
import { SiteFailover } from "./SiteFailover";

export function FailoverPlan({ site }: { site?: Site }): ReactNode {
  useAging();
  const plan = usePoll<FailoverStep[]>("/v1/failover-plan", EVERY_MS.rarely);
  // If the plan cannot be read because of one volume, a failover from the others still works.
  const isEmpty = plan.data && !plan.failure && outstanding(plan.data).length === 0;
  const action = !isEmpty && (
    <DialogAction
      verb="Fail over"
      on="to this site"
      needs="administer"
      dialog={(opened) => <SiteFailover {...opened} />}
    />
  );
  return (
    <Panel title="Failover plan" actions={action}>
      <Loaded from={plan}>
        {(steps) =>
          outstanding(steps).length > 0 ? (
            <Plan steps={outstanding(steps)} />
          ) : (
            <p className="subtle">{whyEmpty(site)}</p>
          )
        }
      </Loaded>
    </Panel>
  );
}

function whyEmpty(site?: Site): string {
  if (site && namesAt(site, "guest").length > 0) return "No VM is left to fail over to this site.";
  if (site?.peers.some(({ is_destination }) => is_destination))
    return "No VM can fail over to this site. The plan for this site's own VMs is in the console of the site that has their replicas.";
  return "When a schedule of another cluster replicates VMs to this one, they appear here in their start order.";
}

const STATES: Partial<Record<FailoverStep["action"], string>> = { "no-replica": "warning", refused: "error" };

function Plan({ steps }: { steps: FailoverStep[] }): ReactNode {
  const [refused, lacking] = [having(steps, "refused"), having(steps, "no-replica")].map((some) =>
    someOf(some.map(({ vm }) => vm)),
  );
  return (
    <>
      {refused && (
        <Alert variant="danger" isInline component="p" title={`A failover would be refused for ${refused}`} />
      )}
      {lacking && <Alert variant="warning" isInline component="p" title={`No replica of ${lacking}`} />}
      <p>{summary(steps)}</p>
      <List
        of="VMs in start order"
        rows={steps}
        // A removed VM and its successor can have the same name.
        keyOf={(step) => steps.indexOf(step)}
        textsOf={(step) => [step.vm, ACTIONS[step.action], ...step.volumes, ...step.bridges]}
        sortBy={{ VM: (step) => step.vm, "Replica age": (step) => -(step.replica_unix_ms ?? 0) }}
        columns={{
          VM: ({ vm }) => vm,
          Action: ({ action, refusal, remedies }) => (
            <>
              <State is={STATES[action] ?? action} text={ACTIONS[action]} />
              {refusal && <Prose text={sentence(worded(refusal, remedies))} />}
            </>
          ),
          Writes: writesOf,
          "Replica age": ({ replica, replica_unix_ms }) =>
            replica_unix_ms ? (
              <>
                <p>{age(replica_unix_ms)}</p>
                <p className="subtle">{replica}</p>
              </>
            ) : (
              NOTHING
            ),
          Priority: ({ priority }) => priority ?? NOTHING,
          "Starts after": ({ start_after }) => start_after.join(", ") || NOTHING,
          Volumes: ({ volumes }) => volumes.join(", ") || NOTHING,
          Bridges: ({ bridges }) => bridges.join(", ") || NOTHING,
          "Last reported": ({ reported_unix_ms }) =>
            reported_unix_ms ? dateTime(reported_unix_ms) : "Never",
        }}
      />
    </>
  );
}
