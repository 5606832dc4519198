// The snapshots of all volumes, their schedules, backups and site recovery. Each tab has its own address.
import type { ReactNode } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Snapshots } from "../api/types";
import { Backups } from "../backups/Backups";
import { Protection } from "../backups/Protection";
import { RemovedVms } from "../backups/RemovedVms";
import { DialogAction } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { Loaded } from "../parts/Loaded";
import { Page, Panel } from "../parts/Page";
import { Restricted } from "../parts/Role";
import { Tabbed } from "../parts/Tabbed";
import { SiteRecovery } from "../sites/SiteRecovery";
import { NewSnapshot } from "./NewSnapshot";
import { Schedules } from "./Schedules";
import { SnapshotList } from "./SnapshotList";
import { IncapableVolumes } from "./VolumeNotes";

export function SnapshotsPage({ name }: { name?: string }): ReactNode {
  return (
    <Page title="Snapshots">
      <Tabbed
        label="Snapshots and schedules"
        selected={name}
        onSelect={(key) => location.assign(`#/snapshots/${key}`)}
        tabs={{
          Snapshots: <AllSnapshots />,
          Schedules: <Schedules />,
          Protection: <Protection />,
          Backups: (
            <Restricted needs="administer">
              <Backups />
            </Restricted>
          ),
          "Removed VMs": <RemovedVms />,
          "Site recovery": <SiteRecovery />,
        }}
      />
    </Page>
  );
}

export const SchedulesPage = (): ReactNode => <SnapshotsPage name="schedules" />;

function AllSnapshots(): ReactNode {
  const polled = usePoll<Snapshots>("/v1/snapshots", EVERY_MS.rarely);
  const create = (
    <DialogAction
      verb="Create"
      on="a snapshot"
      needs="administer"
      unavailable={polled.data?.capable_volumes.length === 0 && "No online volume can have snapshots."}
      dialog={(opened) => <NewSnapshot {...opened} />}
    />
  );
  return (
    <Panel title="Snapshots of files and VMs" actions={create}>
      <Loaded from={polled}>
        {(listed) => (
          <>
            <IncapableVolumes listed={listed} />
            <SnapshotList
              listed={listed}
              empty={
                <Empty title="No snapshots">
                  Create a snapshot of files and directories here, or of a VM on its page.
                </Empty>
              }
            />
          </>
        )}
      </Loaded>
    </Panel>
  );
}
