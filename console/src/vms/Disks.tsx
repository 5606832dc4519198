// A VM's disks: those that it runs with, their I/O, and those that are configured.
import type { ReactNode } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import { useRefusal } from "../api/role";
import type { Schemas, Vm } from "../api/types";
import { bytes, NOTHING, number } from "../format";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { List } from "../parts/List";
import { Panel } from "../parts/Page";
import { CdDialog, DiskDialog } from "./DeviceDialogs";
import { devicesIn, isActive, isLibvirt, nextDevice, parseDisk, type Properties } from "./devices";
import { PendingMark, WHEN_APPLIED } from "./Pending";
import { editVm } from "./requests";
import type { Usage } from "./usage";

const COUNTERS = {
  read: ["read_bytes", "reads", "read_time_ns"],
  write: ["written_bytes", "writes", "write_time_ns"],
} as const;

interface Props {
  vm: Vm;
  properties: Properties;
  usage: Usage;
}

type Row = Pick<Schemas["DiskStats"], "name" | "path"> & { size_bytes?: number };

function useRows({ vm, properties, usage }: Props): Row[] {
  // Only administrators get properties; the cluster's list of disks is open to every role.
  const needsList = useRefusal("administer") && (!isActive(vm) || usage.failure);
  const listed = usePoll<Schemas["Disk"][]>(needsList ? "/v1/disks" : undefined, EVERY_MS.rarely).data ?? [];
  if (needsList)
    return listed.filter((disk) => disk.vm === vm.name).map(({ path }) => ({ name: NOTHING, path }));
  const running = usage.stats?.disks ?? [];
  const others = devicesIn(Object.keys(properties), "disk").filter(
    (name) => !running.some((disk) => disk.name === name),
  );
  return [...running, ...others.map((name) => ({ name, path: parseDisk(properties[name]!).file }))];
}

export function Disks(props: Props): ReactNode {
  const { vm, properties, usage } = props;
  const rows = useRows(props);
  const added = { vm, property: nextDevice(vm, properties, "disk") };
  const actions = (
    <>
      <DialogAction
        verb="Add disk"
        on={`to ${vm.name}`}
        needs="administer"
        dialog={(opened) => <DiskDialog {...opened} {...added} />}
      />
      <DialogAction
        verb="Add CD drive"
        on={`to ${vm.name}`}
        needs="administer"
        dialog={(opened) => <CdDialog {...opened} {...added} />}
      />
    </>
  );
  return (
    <Panel title="Disks" actions={!isLibvirt(vm) && actions}>
      <List
        of="disks"
        rows={rows}
        keyOf={({ name, path }) => (name === NOTHING ? path : name)}
        empty={isLibvirt(vm) && !usage.stats && <p className="subtle">Shown while the VM runs.</p>}
        columns={{
          Name: ({ name }) => (
            <>
              {name}
              {parseDisk(properties[name] ?? "").isCd && " (CD)"}
              <PendingMark vm={vm} property={name} />
            </>
          ),
          Image: ({ path }) => <p>{path || NOTHING}</p>,
          Size: ({ size_bytes }) => (size_bytes ? bytes(size_bytes) : NOTHING),
          Reads: ({ name }) => <Io usage={usage} name={name} direction="read" />,
          Writes: ({ name }) => <Io usage={usage} name={name} direction="write" />,
          Actions: ({ name }) =>
            properties[name] ? <DiskActions vm={vm} property={name} value={properties[name]} /> : NOTHING,
        }}
      />
    </Panel>
  );
}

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

function DiskActions(device: { vm: Vm; property: string; value: string }): ReactNode {
  const { vm, property, value } = device;
  const { file, isCd } = parseDisk(value);
  return (
    <div className="row">
      {isCd && (
        <DialogAction
          verb="Change"
          on={property}
          needs="administer"
          dialog={(opened) => <CdDialog {...opened} {...device} />}
        />
      )}
      <ConfirmAction
        verb="Detach"
        on={property}
        needs="administer"
        isDanger
        onConfirm={(title) => editVm(title, vm, { [property]: null })}
      >
        The image {file} is kept. {WHEN_APPLIED}
      </ConfirmAction>
    </div>
  );
}
