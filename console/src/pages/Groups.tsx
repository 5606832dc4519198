// All groups.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Group } from "../api/types";
import { NOTHING } from "../format";
import { priorityText } from "../forms/policy";
import { GroupDialog } from "../groups/GroupDialog";
import { DialogAction } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Page, Panel } from "../parts/Page";
import { State, StateOf } from "../parts/State";
import { WorkloadActions } from "../parts/WorkloadActions";

export function Groups(): ReactNode {
  const groups = usePoll<Group[]>("/v1/groups", EVERY_MS.list);
  const actions = (
    <div className="row">
      <a href="#/types">Resource types</a>
      <DialogAction
        verb="Create"
        on="a group"
        needs="administer"
        variant="primary"
        size="default"
        dialog={({ onClose }) => <GroupDialog onClose={onClose} />}
      />
    </div>
  );
  return (
    <Page title="Groups" actions={actions}>
      <Panel>
        <Loaded from={groups}>
          {(rows) => (
            <List
              of="groups"
              rows={rows}
              keyOf={({ name }) => name}
              textsOf={(group) => [
                group.name,
                group.state,
                group.node,
                group.maintenance ? "maintenance" : "",
              ]}
              empty={
                <Empty title="No groups">
                  The resources of a group run on one node and fail over together. Create a group, then add
                  resources such as an address and a file share.
                </Empty>
              }
              sortBy={{
                Name: (group) => group.name,
                State: (group) => group.state,
                Node: (group) => group.node,
              }}
              columns={{
                Name: ({ name }) => <a href={path`#/groups/${name}`}>{name}</a>,
                State: (group) => (
                  <div className="row">
                    <StateOf it={group} />
                    {group.maintenance && <State is="warning" text="maintenance" />}
                  </div>
                ),
                Node: ({ node }) => node ?? NOTHING,
                Priority: ({ priority }) => priorityText(priority),
                Actions: (group) => <WorkloadActions kind="groups" it={group} />,
              }}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}
