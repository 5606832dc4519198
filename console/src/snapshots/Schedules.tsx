// The snapshot schedules, with the state of their last run and of their replication.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { order, submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schedule } from "../api/types";
import { describeCounts } from "../backups/counts";
import { dateTime, NOTHING, sentence } from "../format";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Action, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { State } from "../parts/State";
import { interval } from "./interval";
import { ScheduleDialog } from "./ScheduleDialog";

export function Schedules(): ReactNode {
  const schedules = usePoll<Schedule[]>("/v1/snapshot-schedules", EVERY_MS.list);
  const create = (
    <DialogAction
      verb="Create"
      on="a schedule"
      needs="administer"
      dialog={(opened) => <ScheduleDialog {...opened} />}
    />
  );
  return (
    <Panel title="Snapshot schedules" actions={create}>
      <Loaded from={schedules}>
        {(rows) => (
          <List
            of="schedules"
            rows={rows}
            keyOf={({ name }) => name}
            textsOf={({ name, spec }) => [
              name,
              spec.vm,
              spec.replicate_to,
              spec.backup_to,
              ...(spec.paths ?? []),
            ]}
            empty={
              <Empty title="No schedules">
                A schedule creates snapshots at an interval, deletes the oldest, and can replicate them.
              </Empty>
            }
            columns={{
              Name: ({ name }) => name,
              Contents: ({ spec: { vm, vms, all_vms, proxmox_guests, paths } }) =>
                vm ? (
                  <a href={path`#/vms/${vm}`}>VM {vm}</a>
                ) : all_vms ? (
                  "All VMs"
                ) : proxmox_guests ? (
                  `Proxmox guests ${proxmox_guests.join(", ")}`
                ) : (
                  (vms ?? paths)?.join(", ")
                ),
              Every: ({ spec }) =>
                spec.at ? `Day at ${spec.at} ${spec.time_zone ?? "UTC"}` : interval(spec.every_s),
              Keeps: ({ spec }) =>
                [
                  describeCounts(spec),
                  spec.keep_replicas && `replicas ${describeCounts(spec.keep_replicas)}`,
                  spec.keep_backups && `backups ${describeCounts(spec.keep_backups)}`,
                ]
                  .filter(Boolean)
                  .join("; "),
              "Last snapshot": ({ last_unix_ms, error }) => (
                <Outcome text={last_unix_ms ? dateTime(last_unix_ms) : "None yet"} error={error} />
              ),
              Replication: replicationOf,
              "Last backup": ({ spec, backed_up_unix_ms, backup_error }) =>
                spec.backup_to ? (
                  <Outcome
                    text={`${backed_up_unix_ms ? dateTime(backed_up_unix_ms) : "None yet"} in ${spec.backup_to}`}
                    error={backup_error}
                  />
                ) : (
                  NOTHING
                ),
              Actions: (schedule) => <ScheduleActions schedule={schedule} />,
            }}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function replicationOf({ spec, replicated_unix_ms, replication_error }: Schedule): ReactNode {
  if (!spec.replicate_to) return NOTHING;
  const state = replicated_unix_ms ? `the snapshot of ${dateTime(replicated_unix_ms)}` : "no snapshot yet";
  return (
    <>
      <Outcome text={`${spec.replicate_to} has ${state}`} error={replication_error} />
      {Object.entries(spec.map_volumes ?? {}).map(([from, to]) => (
        <p key={from} className="subtle">
          {from} is mapped to {to}
        </p>
      ))}
    </>
  );
}

function Outcome({ text, error }: { text: string; error?: string | null }): ReactNode {
  return (
    <>
      <p>{text}</p>
      {error && <State is="failed" />}
      {error && <Prose isSubtle text={sentence(error)} />}
    </>
  );
}

function ScheduleActions({ schedule }: { schedule: Schedule }): ReactNode {
  const { name } = schedule;
  return (
    <div className="row">
      <Action
        verb="Run now"
        on={name}
        needs="administer"
        onClick={() => order(`Run schedule ${name}`, "POST", path`/v1/snapshot-schedules/${name}/runs`)}
      />
      <DialogAction
        verb="Edit"
        on={name}
        needs="administer"
        dialog={(opened) => <ScheduleDialog {...opened} schedule={schedule} />}
      />
      <ConfirmAction
        verb="Remove"
        on={name}
        needs="administer"
        isDanger
        onConfirm={(title) => submit(title, "DELETE", path`/v1/snapshot-schedules/${name}`)}
      >
        The schedule stops creating, deleting and replicating snapshots. Its snapshots are kept.
      </ConfirmAction>
    </div>
  );
}
