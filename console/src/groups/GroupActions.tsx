// The changes that a group's page offers.
import type { ReactNode } from "react";
import { path, query } from "../api/client";
import { order, submit } from "../api/orders";
import type { Group } from "../api/types";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { Action } from "../parts/Page";
import { WorkloadActions } from "../parts/WorkloadActions";
import { GroupDialog } from "./GroupDialog";

export function GroupActions({ group, hasResources }: { group: Group; hasResources: boolean }): ReactNode {
  const { name } = group;
  const existing = path`/v1/groups/${name}` + query({ exists: true });
  async function remove(title: string): Promise<void> {
    await submit(title, "DELETE", path`/v1/groups/${name}`);
    location.assign("#/groups");
  }
  return (
    <div className="row">
      <WorkloadActions kind="groups" it={group} />
      <DialogAction
        verb="Edit"
        on={name}
        needs="administer"
        dialog={({ onClose }) => <GroupDialog group={group} onClose={onClose} />}
      />
      {group.maintenance ? (
        <Action
          verb="End maintenance"
          on={`of ${name}`}
          needs="administer"
          onClick={() => order(`End maintenance of ${name}`, "PUT", existing, { maintenance: false })}
        />
      ) : (
        <ConfirmAction
          verb="Begin maintenance"
          on={`of ${name}`}
          needs="administer"
          onConfirm={(title) => submit(title, "PUT", existing, { maintenance: true })}
        >
          The cluster stops monitoring and restarting the resources of {name} until you end the maintenance.
          The group still moves if its node is drained or fails.
        </ConfirmAction>
      )}
      <ConfirmAction
        verb="Remove"
        on={name}
        needs="administer"
        isDanger
        unavailable={hasResources ? "Remove its resources first." : !!group.node && "Stop it first."}
        onConfirm={remove}
      >
        The group and its policy are removed from the cluster.
      </ConfirmAction>
    </div>
  );
}
