// A table of snapshots, which measures their own space on request.
import { Label } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { useAttempt } from "../api/attempt";
import { query, readOnce } from "../api/client";
import type { Snapshots } from "../api/types";
import { bytes, dateTime, NOTHING } from "../format";
import { List } from "../parts/List";
import { Trouble } from "../parts/Loaded";
import { Action } from "../parts/Page";
import { currentName, useVolumeTitle } from "../volumes/names";
import { vmTitle } from "./names";
import { setsOf, type SnapshotSet, total } from "./sets";
import { SnapshotActions } from "./SnapshotActions";
import { DamagedSnapshots, UnavailableVolumes } from "./VolumeNotes";

interface Props {
  listed: Snapshots;
  /** The VM by which `listed` is filtered. */
  vm?: string;
  empty: ReactNode;
}

export function SnapshotList({ listed, vm, empty }: Props): ReactNode {
  const { run, isBusy, failure } = useAttempt();
  const [usage, setUsage] = useState<{ unixMs: number; bytesByKey: Map<string, number> }>();
  const sets = setsOf(listed.snapshots);
  const nameOf = useVolumeTitle(currentName);
  async function measure(): Promise<void> {
    const { snapshots } = await readOnce<Snapshots>("/v1/snapshots" + query({ vm, usage: true }));
    const bytesByKey = new Map(setsOf(snapshots).map((set) => [set.key, total(set, "own_bytes")]));
    setUsage({ unixMs: Date.now(), bytesByKey });
  }
  function ownSpace({ key }: SnapshotSet): string {
    const count = usage?.bytesByKey.get(key);
    return count === undefined ? NOTHING : bytes(count);
  }
  return (
    <>
      <UnavailableVolumes listed={listed} />
      <DamagedSnapshots listed={listed} />
      <List
        of="snapshots"
        rows={sets}
        keyOf={({ key }) => key}
        textsOf={
          vm
            ? undefined
            : (set) => [
                set.name,
                ...set.volumes,
                ...set.volumes.map(nameOf),
                set.vm?.name,
                set.current_vm,
                set.schedule,
              ]
        }
        empty={empty}
        columns={{
          Name: (set) => <Name set={set} />,
          Volume: (set) => volumesOf(set, nameOf),
          Contents: (set) => contentsOf(set, nameOf),
          Created: ({ created_unix_ms }) => dateTime(created_unix_ms),
          Size: (set) => bytes(total(set, "size_bytes")),
          "Own space": ownSpace,
          Actions: (set) => <SnapshotActions set={set} all={listed.snapshots} />,
        }}
      />
      {sets.length > 0 && (
        <div className="row">
          <Action
            verb="Measure"
            on="own space"
            isLoading={isBusy || undefined}
            onClick={() => run(measure)}
          />
          <span className="subtle">
            Own space is what deleting only that snapshot would free.
            {usage && ` Measured ${dateTime(usage.unixMs)}.`}
          </span>
        </div>
      )}
      {failure && <Trouble problem={failure} />}
    </>
  );
}

function Name({ set: { name, held, received, schedule } }: { set: SnapshotSet }): ReactNode {
  return (
    <>
      <div className="row">
        {name}
        {held && <Label variant="outline">held</Label>}
        {received && <Label variant="outline">received</Label>}
      </div>
      {schedule && (
        <p className="subtle">
          {schedule.startsWith("backup:") ? "Base of the next backup" : `Schedule ${schedule}`}
        </p>
      )}
    </>
  );
}

function volumesOf({ volumes, parts }: SnapshotSet, nameOf: (volume: string) => string): string {
  const isListed = (name: string): boolean => parts.some(({ volume }) => volume === name);
  return volumes.map((name) => (isListed(name) ? nameOf(name) : `${nameOf(name)} (missing)`)).join(", ");
}

function contentsOf({ vm, current_vm, parts }: SnapshotSet, nameOf: (volume: string) => string): string {
  if (vm) return `VM ${vmTitle(vm.name, current_vm)}${vm.quiesced ? ", file systems frozen" : ""}`;
  return parts.flatMap(({ volume, paths }) => paths.map((path) => `${nameOf(volume)}/${path}`)).join(", ");
}
