// One virtual machine: its usage, screen, serial line, devices, history and snapshots.
import { Alert } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Resource, Vm } from "../api/types";
import { bytes, mebibytes, NOTHING } from "../format";
import { Guest } from "../guest/Guest";
import { VmHistory } from "../history/History";
import { EventList } from "../parts/EventList";
import { Loaded } from "../parts/Loaded";
import { Facts, Page, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { StateOf } from "../parts/State";
import { VmSnapshots } from "../snapshots/VmSnapshots";
import { SITE_RECOVERY } from "../vms/away";
import { CloudInit } from "../vms/CloudInit";
import { isLibvirt } from "../vms/devices";
import { Disks } from "../vms/Disks";
import { Interfaces } from "../vms/Interfaces";
import { PendingChanges, PendingMark } from "../vms/Pending";
import { type Usage, useUsage } from "../vms/usage";
import { VmActions } from "../vms/VmActions";

export function VmPage({ name }: { name: string }): ReactNode {
  const polled = usePoll<Vm>(path`/v1/vms/${name}`, EVERY_MS.one);
  return (
    <Page
      title={name}
      actions={polled.data && polled.failure?.status !== 404 && <VmActions vm={polled.data} />}
    >
      <Loaded from={polled}>{(vm) => <Details vm={vm} />}</Loaded>
    </Page>
  );
}

function Details({ vm }: { vm: Vm }): ReactNode {
  const resource = usePoll<Resource>(path`/v1/resources/${vm.name}`, EVERY_MS.list);
  const usage = useUsage(vm);
  return (
    <>
      {vm.away_at != null && (
        <Alert variant="info" isInline component="p" title={`${vm.name} is at the site ${vm.away_at}`}>
          The copy here cannot be started or edited. <a href={SITE_RECOVERY}>Site recovery</a> shows what you
          can do.
        </Alert>
      )}
      <Summary vm={vm} usage={usage} />
      <PendingChanges vm={vm} />
      {!vm.template && vm.away_at == null && (
        <Panel title="Guest">
          <Guest vm={vm} />
        </Panel>
      )}
      <Loaded from={resource}>
        {({ properties }) => (
          <>
            <CloudInit properties={properties} />
            <Disks vm={vm} properties={properties} usage={usage} />
            <Interfaces vm={vm} properties={properties} running={usage.stats?.interfaces} />
          </>
        )}
      </Loaded>
      {!vm.template && <VmHistory vm={vm} />}
      <VmSnapshots vm={vm.name} />
      <Panel title="Latest events">
        <EventList limit={5} subject={vm.name} />
      </Panel>
    </>
  );
}

function Summary({ vm, usage }: { vm: Vm; usage: Usage }): ReactNode {
  const busyCpus = usage.rate((stats) => stats.cpu_time_ms / 1000);
  const error = vm.guest_error ?? usage.failure?.detail;
  return (
    <Panel>
      <Facts
        of={{
          State: <StateOf it={{ ...vm, pending_changes: null }} />,
          Node: vm.node ?? NOTHING,
          Group: <a href={path`#/groups/${vm.group}`}>{vm.group}</a>,
          Type: isLibvirt(vm) ? "libvirt" : "Built-in",
          CPUs: (
            <>
              {vm.running_cpus}
              <PendingMark vm={vm} property="cpus" to={vm.cpus} />
            </>
          ),
          "CPU usage":
            busyCpus === undefined ? NOTHING : `${Math.round((100 * busyCpus) / vm.running_cpus)}%`,
          Memory: (
            <>
              {mebibytes(vm.running_memory_mib)}
              <PendingMark vm={vm} property="memory_mib" to={mebibytes(vm.memory_mib)} />
            </>
          ),
          "Node memory used": usage.stats ? bytes(usage.stats.resident_bytes) : NOTHING,
        }}
      />
      {error && <Prose isSubtle text={`The guest cannot be queried: ${error}`} />}
    </Panel>
  );
}
