// All groups, and one with its resources.
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Group, Resource } from "../api/types";
import { NOTHING } from "../format";
import { EventList } from "../parts/EventList";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Facts, Page, Panel } from "../parts/Page";
import { StateOf } from "../parts/State";
import { WorkloadActions } from "../parts/WorkloadActions";

export function Groups() {
  const groups = usePoll<Group[]>("/v1/groups", EVERY_MS.list);
  return (
    <Page title="Groups">
      <Panel>
        <Loaded from={groups}>
          {(rows) => (
            <List
              of="groups"
              rows={rows}
              keyOf={({ name }) => name}
              textsOf={(group) => [group.name, group.state, group.node]}
              columns={{
                Name: ({ name }) => <a href={path`#/groups/${name}`}>{name}</a>,
                State: (group) => <StateOf it={group} />,
                Node: ({ node }) => node ?? NOTHING,
                Priority: ({ priority }) => priority,
                Actions: (group) => <WorkloadActions kind="groups" it={group} />,
              }}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

export function GroupPage({ name }: { name: string }) {
  const polled = usePoll<Group>(path`/v1/groups/${name}`, EVERY_MS.one);
  return (
    <Page title={`Group ${name}`} actions={polled.data && <WorkloadActions kind="groups" it={polled.data} />}>
      <Loaded from={polled}>
        {(group) => (
          <>
            <Panel>
              <Facts
                of={{
                  State: <StateOf it={group} />,
                  Node: group.node ?? NOTHING,
                  "Preferred nodes": group.preferred.join(", ") || NOTHING,
                  Priority: group.priority,
                }}
              />
            </Panel>
            <Panel title="Resources">
              <Resources key={group.state} group={name} />
            </Panel>
            <Panel title="Latest events">
              <EventList limit={5} text={name} />
            </Panel>
          </>
        )}
      </Loaded>
    </Page>
  );
}

/** The list of all resources is the API's longest, so it is read rarely, and when the group's state changes. */
function Resources({ group }: { group: string }) {
  const resources = usePoll<Resource[]>("/v1/resources", EVERY_MS.rarely);
  return (
    <Loaded from={resources}>
      {(rows) => (
        <List
          of="resources"
          rows={rows.filter((resource) => resource.group === group)}
          keyOf={({ name }) => name}
          columns={{
            Name: ({ name }) => name,
            Type: ({ kind }) => kind,
            State: (resource) => <StateOf it={resource} />,
            "Depends on": ({ depends }) => depends || NOTHING,
          }}
        />
      )}
    </Loaded>
  );
}
