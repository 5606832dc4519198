// The copies that removed VMs have left, and their purge.
import { Alert } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { complete } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import { CONTROLS } from "../api/remedies";
import type { Schemas } from "../api/types";
import { bytes, NOTHING } from "../format";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { CheckField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";

/** The node reads every backup directory. */
const REPLY_MS_MAX = 60_000;

export function RemovedVms(): ReactNode {
  const polled = usePoll<Schemas["RemovedVm"][]>("/v1/removed-vms", EVERY_MS.rarely, REPLY_MS_MAX);
  return (
    <Panel title="Copies of removed VMs">
      <Loaded from={polled}>
        {(rows) => (
          <>
            {[...new Set(rows.flatMap(({ unknown }) => unknown))].map((why) => (
              <Alert key={why} variant="warning" isInline component="p" title={`There may be more: ${why}`} />
            ))}
            <List
              of="removed VMs"
              rows={rows}
              keyOf={({ id }) => id}
              textsOf={({ name }) => [name]}
              empty={<p className="subtle">No removed VM has snapshots, replicas or backups.</p>}
              columns={{
                VM: ({ name }) => name,
                Snapshots: ({ snapshots }) => snapshots,
                Replicas: ({ replicas }) => replicas,
                Backups: ({ backups, backup_bytes }) => (backups ? `${backups} (${bytes(backup_bytes)})` : 0),
                "Other sites": ({ sites }) => sites.join(", ") || NOTHING,
                Actions: ({ name, id }) => <PurgeAction name={name} id={id} />,
              }}
            />
          </>
        )}
      </Loaded>
    </Panel>
  );
}

interface PurgeProps {
  name: string;
  /** Without it, the copies of all removed VMs of that name are purged. */
  id?: string;
  onPurged?: () => void;
}

export function PurgeAction(props: PurgeProps): ReactNode {
  return (
    <DialogAction
      verb="Purge"
      on={`the copies of ${props.name}`}
      needs="administer"
      isDanger
      dialog={(opened) => <Purge {...opened} {...props} />}
    />
  );
}

function Purge({ name, id, onPurged, ...opened }: Opened & PurgeProps): ReactNode {
  const [force, setForce] = useState(false);
  const body: Schemas["VmPurge"] = { force };
  return (
    <Dialog
      {...opened}
      isDanger
      onConfirm={(title) => complete(title, "POST", path`/v1/vms/${id ?? name}/purge`, body).then(onPurged)}
    >
      <p>
        All snapshots, replicas and backups of {id ? "the" : "every"} removed VM named {name} are deleted,
        also at other sites. It can then no longer be restored. Held copies stay.
      </p>
      <CheckField
        label={CONTROLS["skip-unreachable"]}
        help="The copies on a volume, in a directory or at a site that cannot be reached stay there."
        value={force}
        onChange={setForce}
      />
    </Dialog>
  );
}
