// The newest good snapshot, replica and backup of each VM.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { dateTime, NOTHING } from "../format";
import { DialogAction } from "../parts/Dialog";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { State } from "../parts/State";
import { BackUpVm } from "./BackUpVm";

type Row = Schemas["Protection"];

const newest = (unixMs?: number | null): ReactNode =>
  unixMs ? dateTime(unixMs) : <State is="warning" text="none" />;
const hasNoCopy = (row: Row): boolean => !row.replica_unix_ms && !row.backup_unix_ms;

export function Protection(): ReactNode {
  const polled = usePoll<Row[]>("/v1/protection", EVERY_MS.rarely);
  return (
    <Panel title="Newest good copies">
      <Loaded from={polled}>
        {(rows) => (
          <>
            <p>
              {rows.filter(hasNoCopy).length} of {rows.length} VMs have neither a replica nor a backup. They
              are listed first.
            </p>
            <List
              of="virtual machines"
              rows={[...rows.filter(hasNoCopy), ...rows.filter((row) => !hasNoCopy(row))]}
              keyOf={({ vm }) => vm}
              textsOf={({ vm, schedules }) => [vm, ...schedules]}
              sortBy={{
                VM: (row) => row.vm,
                Snapshot: (row) => row.snapshot_unix_ms ?? 0,
                Replica: (row) => row.replica_unix_ms ?? 0,
                Backup: (row) => row.backup_unix_ms ?? 0,
              }}
              columns={{
                VM: ({ vm }) => <a href={path`#/vms/${vm}`}>{vm}</a>,
                Schedules: ({ schedules }) => schedules.join(", ") || NOTHING,
                Snapshot: (row) => newest(row.snapshot_unix_ms),
                Replica: (row) => newest(row.replica_unix_ms),
                Backup: (row) => newest(row.backup_unix_ms),
                Actions: ({ vm }) => (
                  <DialogAction
                    verb="Back up"
                    on={vm}
                    needs="administer"
                    dialog={(opened) => <BackUpVm {...opened} vm={vm} />}
                  />
                ),
              }}
            />
          </>
        )}
      </Loaded>
    </Panel>
  );
}
