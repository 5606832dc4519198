// A VM's disks: those that it runs with, their I/O, and those that are configured.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { usePoll } from "../api/poll";
import type { Schemas, Vm, VmDisk } from "../api/types";
import { bytes, NOTHING, number } from "../format";
import { DialogAction } from "../parts/Dialog";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { whileAway } from "./away";
import { CdDialog, DiskDialog } from "./DeviceDialogs";
import { devicesEveryMs, isLibvirt, nextDevice, type Properties } from "./devices";
import { DiskActions } from "./DiskActions";
import { PendingMark } from "./Pending";
import type { Usage } from "./usage";

const COUNTERS = {
  read: ["read_bytes", "reads", "read_time_ns"],
  write: ["written_bytes", "writes", "write_time_ns"],
} as const;
const KINDS = {
  disk: "",
  cdrom: " (CD)",
  nvram: " (UEFI variables)",
  definition: " (libvirt XML)",
  tpm: " (TPM state)",
};

interface Props {
  vm: Vm;
  properties: Properties;
  usage: Usage;
}

/** A disk whose removal is pending is only running, and one whose addition is pending is only configured. */
interface Row {
  name: string;
  configured?: VmDisk;
  running?: Schemas["DiskStats"];
}

function rowsOf(disks: VmDisk[], running: Schemas["DiskStats"][] = []): Row[] {
  const names = new Set([...disks, ...running].map(({ name }) => name));
  return [...names].map((name) => ({
    name,
    configured: disks.find((disk) => disk.name === name),
    running: running.find((disk) => disk.name === name),
  }));
}

const sizeOf = ({ configured, running }: Row): number | undefined =>
  running?.size_bytes ?? configured?.size_bytes ?? undefined;

export function Disks({ vm, properties, usage }: Props): ReactNode {
  const polled = usePoll<VmDisk[]>(path`/v1/vms/${vm.name}/disks`, devicesEveryMs(vm));
  const disks = polled.data ?? [];
  const unavailable =
    whileAway(vm) || (disks.some((disk) => disk.moving_to) && "Wait for the disk move, or cancel it.");
  const adding = {
    on: `to ${vm.name}`,
    needs: "administer",
    unavailable: vm.template ? "Convert the template to a VM first." : unavailable,
  } as const;
  const next = isLibvirt(vm)
    ? `disk${disks.filter(({ kind }) => kind === "disk").length}`
    : nextDevice(vm, properties, "disk");
  const actions = (
    <>
      <DialogAction
        verb="Add disk"
        {...adding}
        dialog={(opened) => (
          <DiskDialog
            {...opened}
            vm={vm}
            file={`${vm.name}-${next}.img`}
            beside={disks.find(({ kind }) => kind === "disk")?.path}
          />
        )}
      />
      <DialogAction verb="Add CD drive" {...adding} dialog={(opened) => <CdDialog {...opened} vm={vm} />} />
    </>
  );
  return (
    <Panel title="Disks" actions={polled.data && actions}>
      <Loaded from={polled}>
        {() => (
          <List
            of="disks"
            rows={rowsOf(disks, usage.stats?.disks)}
            keyOf={({ name }) => name}
            columns={{
              Name: ({ name, configured }) => (
                <>
                  {name}
                  {configured && KINDS[configured.kind]}
                  <PendingMark vm={vm} property={name} />
                </>
              ),
              Image: (row) => <ImagePath {...row} />,
              Size: (row) => {
                const size = sizeOf(row);
                return size ? bytes(size) : NOTHING;
              },
              Reads: ({ name }) => <Io usage={usage} name={name} direction="read" />,
              Writes: ({ name }) => <Io usage={usage} name={name} direction="write" />,
              Limits: ({ configured }) => limitsOf(configured),
              Actions: (row) =>
                row.configured ? (
                  <DiskActions
                    vm={vm}
                    disk={row.configured}
                    sizeBytes={sizeOf(row)}
                    unavailable={unavailable}
                  />
                ) : (
                  NOTHING
                ),
            }}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function ImagePath({ configured, running }: Row): ReactNode {
  return (
    <>
      <p>{(configured ?? running)?.path || (configured?.kind === "cdrom" ? "Empty" : NOTHING)}</p>
      {configured?.moving_to && <p className="subtle">Moving to {configured.moving_to}</p>}
    </>
  );
}

const limitsOf = (disk?: VmDisk): string =>
  [disk?.iops && `${disk.iops} IOPS`, disk?.mibps && `${disk.mibps} MiB/s`].filter(Boolean).join(", ") ||
  NOTHING;

function Io({
  usage,
  name,
  direction,
}: {
  usage: Usage;
  name: string;
  direction: keyof typeof COUNTERS;
}): ReactNode {
  const diskIn = (stats?: Schemas["VmStats"]): Schemas["DiskStats"] | undefined =>
    stats?.disks.find((disk) => disk.name === name);
  const total = diskIn(usage.stats)?.[COUNTERS[direction][0]];
  if (total === undefined) return NOTHING;
  const [throughput, iops = 0, timeNs = 0] = COUNTERS[direction].map((counter) =>
    usage.rate((stats) => diskIn(stats)?.[counter]),
  );
  return (
    <>
      <p>
        {throughput === undefined ? NOTHING : `${bytes(throughput)}/s, ${number(iops)} IOPS`}
        {iops > 0 && `, ${number(timeNs / iops / 1e6)} ms`}
      </p>
      <p className="subtle">{bytes(total)} in total</p>
    </>
  );
}
