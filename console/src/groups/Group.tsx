// One group: its resources, dependencies, policy, candidate nodes and failures.
import { Alert } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { path } from "../api/client";
import { EVERY_MS, type Polled, usePoll } from "../api/poll";
import type { Resource, Schemas } from "../api/types";
import { dateTime, NOTHING, sentence } from "../format";
import { durationText, MOVE_KINDS, priorityText } from "../forms/policy";
import { DialogAction } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { EventList } from "../parts/EventList";
import { List } from "../parts/List";
import { Loaded, Trouble } from "../parts/Loaded";
import { Facts, Page, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { StateOf } from "../parts/State";
import { DependencyGraph } from "./DependencyGraph";
import { GroupActions } from "./GroupActions";
import { Links } from "./Links";
import { useResources } from "./queries";
import { ResourceActions } from "./ResourceActions";
import { ResourceDialog } from "./ResourceDialog";

interface Props {
  group: Schemas["Group"];
}

export function Group({ name }: { name: string }): ReactNode {
  const polled = usePoll<Schemas["Group"]>(path`/v1/groups/${name}`, EVERY_MS.one);
  const resources = useResources(name);
  return (
    <Page
      title={`Group ${name}`}
      actions={polled.data && <GroupActions group={polled.data} hasResources={!!resources.data?.length} />}
    >
      <Loaded from={polled}>
        {(group) => (
          <>
            <Summary group={group} />
            <Resources group={group} resources={resources} />
            {resources.data?.some(({ depends }) => depends) && (
              <Panel title="Dependencies">
                <DependencyGraph resources={resources.data} />
              </Panel>
            )}
            <Policy group={group} />
            <Candidates group={group} />
            <Failures group={group} />
            <Panel title="Latest events">
              <EventList limit={5} subject={name} />
            </Panel>
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Summary({ group }: Props): ReactNode {
  return (
    <Panel>
      {group.maintenance && (
        <Alert
          variant="warning"
          isInline
          component="p"
          title="In maintenance: its resources are not monitored or restarted."
        />
      )}
      {group.given_up && (
        <Trouble
          problem={{
            detail: `Failover has stopped: ${group.given_up}`,
            next: "Fix the cause, then start the group.",
          }}
        />
      )}
      <Facts
        of={{
          State: <StateOf it={group} />,
          Node: group.node ?? NOTHING,
          "Requested state": group.online ? "online" : "offline",
          Since: dateTime(group.since_unix_ms),
          ...(!group.node && group.last_node && { "Last node": group.last_node }),
          ...(group.waits_for && { "Waiting for": group.waits_for }),
        }}
      />
    </Panel>
  );
}

function Resources({ group, resources }: Props & { resources: Polled<Resource[]> }): ReactNode {
  const add = (
    <DialogAction
      verb="Add a resource"
      on={`to ${group.name}`}
      needs="administer"
      dialog={({ onClose }) => <ResourceDialog group={group.name} onClose={onClose} />}
    />
  );
  return (
    <Panel title="Resources" actions={add}>
      <Loaded from={resources}>
        {(rows) => (
          <List
            of="resources"
            rows={rows}
            keyOf={({ name }) => name}
            empty={
              <Empty title="No resources">
                Add resources, then start the group. For a file server, add an IPAddress, a NetworkName that
                depends on it, and a FileShare that depends on both.
              </Empty>
            }
            columns={{
              Name: ({ name }) => <Links to="resources" names={[name]} />,
              Type: ({ kind }) => kind,
              State: (resource) => <StateOf it={resource} />,
              "Depends on": ({ depends }) => depends || NOTHING,
              Actions: (resource) => <ResourceActions resource={resource} />,
            }}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function Policy({ group: { policy, failovers_allowed } }: Props): ReactNode {
  return (
    <Panel title="Policy">
      <Facts
        of={{
          "Preferred nodes": policy.preferred.join(", ") || NOTHING,
          Priority: priorityText(policy.priority),
          Failback: policy.failback,
          "Failover threshold": `${failovers_allowed} in ${durationText(policy.failover_period_ms)}`,
          "Start after": <Links to="groups" names={policy.start_after} />,
          "Anti-affinity":
            policy.anti_affinity.map((rule) => rule.class + (rule.hard ? " (hard)" : "")).join(", ") ||
            NOTHING,
          "VM moves": MOVE_KINDS[policy.move_kind],
          Persistent: policy.persistent ? "Yes" : "No",
        }}
      />
    </Panel>
  );
}

function Candidates({ group }: Props): ReactNode {
  const candidates = usePoll<Schemas["Candidate"][]>(
    path`/v1/groups/${group.name}/candidates`,
    EVERY_MS.list,
  );
  return (
    <Panel title="Candidate nodes, best first">
      <Loaded from={candidates}>
        {(rows) => (
          <List
            of="candidates"
            rows={rows}
            keyOf={({ node }) => node}
            columns={{
              Node: ({ node }) => node,
              Eligible: ({ fit }) => (fit ? "Yes" : "No"),
              Reason: ({ why }) => <Prose text={sentence(why)} />,
            }}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function Failures({ group }: Props): ReactNode {
  const failovers = group.failovers_unix_ms;
  return (
    <Panel title="Failures">
      {failovers.length > 0 && (
        <Facts
          of={{ "Recent failovers": failovers.length, "Last failover": dateTime(Math.max(...failovers)) }}
        />
      )}
      <List
        of="failures since it was last online"
        rows={[...group.failures].reverse()}
        keyOf={({ node, at_unix_ms }) => `${node} ${at_unix_ms}`}
        columns={{
          Time: ({ at_unix_ms }) => dateTime(at_unix_ms),
          Node: ({ node }) => node,
          Reason: ({ why }) => <Prose text={sentence(why)} />,
        }}
      />
    </Panel>
  );
}
