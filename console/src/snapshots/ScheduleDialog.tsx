// The dialog that creates or edits a snapshot schedule.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schedule, Schemas, Vm } from "../api/types";
import { PathsField } from "../files/PathsField";
import { type Option, SelectField } from "../forms/SelectField";
import { Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { interval } from "./interval";
import { NAME_HELP } from "./names";

export function ScheduleDialog({ schedule, ...opened }: Opened & { schedule?: Schedule }): ReactNode {
  const before = schedule?.spec;
  const vms = usePoll<Vm[]>("/v1/vms", EVERY_MS.rarely).data ?? [];
  const [name, setName] = useState(schedule?.name ?? "");
  const [vm, setVm] = useState(before?.vm ?? "");
  const [paths, setPaths] = useState(before?.paths?.length ? before.paths : [""]);
  const [every, setEvery] = useState(before ? interval(before.every_s) : "1h");
  const [keep, setKeep] = useState(String(before?.keep ?? 24));
  const [replica, setReplica] = useState(before?.replicate_to ?? "");
  const spec: Schemas["ScheduleSpec"] = {
    ...(vm ? { vm } : { paths: paths.filter(Boolean) }),
    every_s: every,
    keep: Number(keep),
    replicate_to: replica.trim() || undefined,
  };
  const verb = schedule ? "Save" : "Create";
  const save = (): Promise<unknown> =>
    submit(
      `${verb} schedule ${name.trim()}`,
      "PUT",
      path`/v1/snapshot-schedules/${name.trim()}` + query({ exists: !!schedule }),
      spec,
    );
  const isComplete = name.trim() && (vm || spec.paths?.length) && every.trim() && /^\d+$/.test(keep);
  return (
    <Dialog {...opened} verb={verb} isDisabled={!isComplete} onConfirm={save}>
      <Form>
        {!schedule && <TextField label="Name" isRequired help={NAME_HELP} value={name} onChange={setName} />}
        <SelectField
          label="Contents"
          value={vm}
          options={[["", "Files and directories"], ...vms.map((it): Option => [it.name, `VM ${it.name}`])]}
          onChange={setVm}
        />
        {!vm && (
          <PathsField
            label="Files and directories"
            help="To be replicated, they must be on one volume."
            value={paths}
            onChange={setPaths}
          />
        )}
        <TextField
          label="Every"
          isRequired
          help="Such as 15min, 1h or 1d. Intervals count from 1970 in UTC, so 1d runs at midnight UTC."
          value={every}
          onChange={setEvery}
        />
        <TextField
          label="Snapshots to keep"
          type="number"
          isRequired
          help="Older snapshots are deleted. Held snapshots are kept and do not count."
          value={keep}
          onChange={setKeep}
        />
        <TextField
          label="Replicate to"
          help="Optional: another volume, or HOST:VOLUME in a cluster that every node reaches with SSH."
          value={replica}
          onChange={setReplica}
        />
      </Form>
    </Dialog>
  );
}
