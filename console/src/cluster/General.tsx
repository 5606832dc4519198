// The cluster's identity, its feature level, and copies of its database.
import type { ReactNode } from "react";
import { useAttempt } from "../api/attempt";
import { request } from "../api/client";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { NOTHING } from "../format";
import { ConfirmAction } from "../parts/Dialog";
import { Loaded, Trouble } from "../parts/Loaded";
import { Facts, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { RoleButton } from "../parts/Role";
import { download } from "./download";
import { Shutdown } from "./Shutdown";

export function General(): ReactNode {
  const polled = usePoll<Schemas["ClusterStatus"]>("/v1/status", EVERY_MS.list);
  return (
    <Loaded from={polled}>
      {(status) => (
        <>
          <Panel
            title="Status"
            actions={
              <ConfirmAction
                verb="Raise feature level"
                on={`of ${status.name}`}
                needs="administer"
                isDanger
                onConfirm={(title) => submit(title, "POST", "/v1/feature-level")}
              >
                This enables the features that all nodes support. Do it after upgrading every node. The level
                cannot be lowered, and nodes with older software can no longer join.
              </ConfirmAction>
            }
          >
            <Facts
              of={{
                Name: status.name,
                ID: status.id,
                "Feature level": status.feature_level,
                Leader: status.leader ?? NOTHING,
                "Raft term": status.term,
                "Database index": status.applied,
              }}
            />
          </Panel>
          <Backup name={status.name} />
          <Shutdown name={status.name} />
        </>
      )}
    </Loaded>
  );
}

function Backup({ name }: { name: string }): ReactNode {
  const { run, failure } = useAttempt();
  const save = (kind: string, text: string): void =>
    download(`${name}-${kind}-${new Date().toISOString().slice(0, 10)}.json`, text);
  async function backUp(): Promise<void> {
    save("backup", (await request<Schemas["Backup"]>("POST", "/v1/backup")).text);
  }
  async function dump(): Promise<void> {
    const { output } = await request<Schemas["Output"]>("GET", "/v1/database");
    save("dump", JSON.stringify(output, null, 2));
  }
  return (
    <Panel title="Backup">
      <Prose text="A backup holds the cluster's configuration and secrets, but not the data on the volumes. Protect it like the root password, and store it outside the volumes. To restore it, run `csvctl cluster restore` on a node." />
      <p>A dump is the same database without secrets, for troubleshooting. It cannot be restored.</p>
      <div className="row">
        <RoleButton needs="administer" onClick={() => run(backUp)}>
          Download backup
        </RoleButton>
        <RoleButton needs="administer" variant="secondary" onClick={() => run(dump)}>
          Download dump
        </RoleButton>
      </div>
      {failure && <Trouble problem={failure} />}
    </Panel>
  );
}
