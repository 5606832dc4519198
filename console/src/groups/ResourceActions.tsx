// Start, stop, edit and remove, which every resource offers.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { order, submit } from "../api/orders";
import type { Resource } from "../api/types";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { Action } from "../parts/Page";
import { ResourceDialog } from "./ResourceDialog";

export function ResourceActions({ resource }: { resource: Resource }): ReactNode {
  const { name, group, state, online, node } = resource;
  const isActive = !!node && (online || state !== "offline");
  async function remove(title: string): Promise<void> {
    await submit(title, "DELETE", path`/v1/resources/${name}`);
    location.assign(path`#/groups/${group}`);
  }
  return (
    <div className="row">
      {(!online || state === "failed") && (
        <Action
          verb="Start"
          on={`resource ${name}`}
          needs="operate"
          onClick={() => order(`Start resource ${name}`, "POST", path`/v1/resources/${name}/start`)}
        />
      )}
      {online && (
        <ConfirmAction
          verb={node ? "Stop" : "Disable"}
          on={`resource ${name}`}
          needs="operate"
          isDanger
          onConfirm={(title) => submit(title, "POST", path`/v1/resources/${name}/stop`)}
        >
          Until you start {name} again, it and the resources that depend on it stay offline, even while the
          group is online.
        </ConfirmAction>
      )}
      <DialogAction
        verb="Edit"
        on={`resource ${name}`}
        needs="administer"
        dialog={({ onClose }) => <ResourceDialog group={group} resource={resource} onClose={onClose} />}
      />
      <ConfirmAction
        verb="Remove"
        on={`resource ${name}`}
        needs="administer"
        isDanger
        unavailable={isActive && "Stop it first."}
        onConfirm={remove}
      >
        The cluster deletes the properties, policy and saved checkpoints of {name}. Its files on volumes and
        disks are kept.
      </ConfirmAction>
    </div>
  );
}
