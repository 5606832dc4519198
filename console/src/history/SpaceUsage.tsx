// What takes the space of volumes. That is measured only on request, because it reads the extents of every disk.
import { Alert } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { useAttempt } from "../api/attempt";
import { type Failure, path, readOnce } from "../api/client";
import type { Schemas, Volume } from "../api/types";
import { PurgeAction } from "../backups/RemovedVms";
import { bytes, dateTime } from "../format";
import { List } from "../parts/List";
import { Action, Panel } from "../parts/Page";
import { currentName } from "../volumes/names";

type Space = Schemas["VolumeSpace"] & { of: Volume };
type VmRow = Required<Schemas["VmSpace"]> & { volumes: string[] };

interface Measurement {
  unixMs: number;
  spaces: Space[];
  problems: string[];
}

/** One volume at a time, to limit the load. A volume that fails does not hide the others. */
async function measure(volumes: Volume[]): Promise<Measurement> {
  const [spaces, problems]: [Space[], string[]] = [[], []];
  for (const of of volumes) {
    try {
      spaces.push({ ...(await readOnce<Schemas["VolumeSpace"]>(path`/v1/volumes/${of.name}/space`)), of });
    } catch (failure) {
      problems.push(`${currentName(of)} was not measured: ${(failure as Failure).detail}`);
    }
  }
  return { unixMs: Date.now(), spaces, problems };
}

/** A removed VM may have the name of a present one. */
const keyOf = ({ vm, standing }: VmRow): string => `${standing} ${vm}`;

/** The sums over all volumes, largest first. */
function vmsOf(spaces: Space[]): VmRow[] {
  const rows = new Map<string, VmRow>();
  for (const { of, vms } of spaces) {
    for (const { vm, standing = "present", own_bytes, shared_bytes, snapshot_bytes = 0 } of vms) {
      const blank = { vm, standing, own_bytes: 0, shared_bytes: 0, snapshot_bytes: 0, volumes: [] };
      const row = rows.get(keyOf(blank)) ?? (blank as VmRow);
      row.own_bytes += own_bytes;
      row.shared_bytes += shared_bytes;
      row.snapshot_bytes += snapshot_bytes;
      row.volumes.push(currentName(of));
      rows.set(keyOf(row), row);
    }
  }
  const alone = (row: VmRow): number => row.own_bytes + row.snapshot_bytes;
  return [...rows.values()].sort((a, b) => alone(b) - alone(a) || b.shared_bytes - a.shared_bytes);
}

export function SpaceUsage({ title, volumes }: { title: string; volumes: Volume[] }): ReactNode {
  const { run, isBusy } = useAttempt();
  const [measured, setMeasured] = useState<Measurement>();
  const measureAll = (): void => void run(() => measure(volumes).then(setMeasured));
  const action = (
    <Action
      verb="Measure"
      on="the space"
      isLoading={isBusy || undefined}
      unavailable={!volumes.some(({ state }) => state === "online") && "This needs an online volume."}
      onClick={measureAll}
    />
  );
  return (
    <Panel title={title} actions={action}>
      <p role="status" className="subtle">
        {measured
          ? `Measured on ${dateTime(measured.unixMs)}. Shared blocks also belong to a snapshot, a template or another VM. A volume counts each of them once.`
          : "Measure how much space each VM and the snapshots take. With many VMs, this can take a minute."}
      </p>
      {measured?.problems.map((problem) => (
        <Alert key={problem} variant="warning" isInline component="p" title={problem} />
      ))}
      {measured && measured.spaces.length > 0 && <Tables spaces={measured.spaces} onPurged={measureAll} />}
    </Panel>
  );
}

function Owner({ row: { vm, standing }, onPurged }: { row: VmRow; onPurged: () => void }): ReactNode {
  if (standing === "present") return <a href={path`#/vms/${vm}`}>{vm}</a>;
  if (standing === "elsewhere") return `${vm} (of another site)`;
  return (
    <div className="row">
      {vm} (removed) <PurgeAction name={vm} onPurged={onPurged} />
    </div>
  );
}

function Tables({ spaces, onPurged }: { spaces: Space[]; onPurged: () => void }): ReactNode {
  return (
    <>
      <List
        of="volumes"
        rows={spaces}
        keyOf={({ of }) => of.name}
        columns={{
          Volume: ({ of }) => <a href={path`#/volumes/${of.name}`}>{currentName(of)}</a>,
          Used: (space) => `${bytes(space.used_bytes)} of ${bytes(space.size_bytes)}`,
          "Own blocks of VMs": (space) => bytes(space.own_bytes),
          "Shared blocks of VMs": (space) => bytes(space.shared_bytes),
          "Only in snapshots": (space) => bytes(space.snapshot_bytes),
          "Other files and metadata": (space) => bytes(space.other_bytes),
        }}
      />
      <List<VmRow>
        of="virtual machines"
        rows={vmsOf(spaces)}
        keyOf={keyOf}
        textsOf={({ vm, volumes }) => [vm, ...volumes]}
        sortBy={{
          VM: (row) => row.vm,
          "Own blocks": (row) => row.own_bytes,
          "Shared blocks": (row) => row.shared_bytes,
          "Only in snapshots": (row) => row.snapshot_bytes,
        }}
        columns={{
          VM: (row) => <Owner row={row} onPurged={onPurged} />,
          "Own blocks": (row) => bytes(row.own_bytes),
          "Shared blocks": (row) => bytes(row.shared_bytes),
          ...(spaces.length > 1 && { Volumes: ({ volumes }) => volumes.join(", ") }),
          "Only in snapshots": (row) => bytes(row.snapshot_bytes),
        }}
      />
    </>
  );
}
