// All virtual machines.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { EVERY_MS, type Polled, usePoll } from "../api/poll";
import type { Cluster, Vm } from "../api/types";
import { mebibytes, NOTHING } from "../format";
import { DialogAction } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Page, Panel } from "../parts/Page";
import { RoleButton } from "../parts/Role";
import { StateOf } from "../parts/State";
import { WorkloadActions } from "../parts/WorkloadActions";
import { BatchActions } from "../vms/BatchActions";
import { ImportVm } from "../vms/ImportVm";
import { PendingMark } from "../vms/Pending";
import { DeployAction } from "../vms/Templates";

const stateOf = (vm: Vm): string =>
  vm.away_at != null && vm.state === "stopped" ? "away" : vm.template ? "template" : vm.state;

export function Vms({ cluster }: { cluster: Polled<Cluster> }): ReactNode {
  const vms = usePoll<Vm[]>("/v1/vms", EVERY_MS.list);
  const actions = (
    <div className="row">
      <RoleButton needs="administer" href="#/new-vm">
        Create a VM
      </RoleButton>
      <DialogAction
        verb="Import"
        on="from libvirt"
        size="default"
        needs="administer"
        dialog={(opened) => <ImportVm {...opened} node={cluster.data?.node} />}
      />
      <RoleButton variant="secondary" href="#/vm-ranking">
        Ranking
      </RoleButton>
    </div>
  );
  return (
    <Page title="Virtual machines" actions={actions}>
      <Panel>
        <Loaded from={vms}>
          {(rows) => (
            <List
              of="virtual machines"
              rows={rows}
              empty={
                <Empty title="No virtual machines">
                  Create a VM from an ISO or a disk image, or import a running libvirt guest.
                </Empty>
              }
              keyOf={({ name }) => name}
              textsOf={(vm) => [vm.name, stateOf(vm), vm.node, vm.group, vm.away_at]}
              sortBy={{
                Name: (vm) => vm.name,
                State: stateOf,
                Node: (vm) => vm.node,
                CPUs: (vm) => vm.running_cpus,
                Memory: (vm) => vm.running_memory_mib,
              }}
              selectionActions={(selected) => <BatchActions selected={selected} />}
              columns={{
                Name: ({ name }) => <a href={path`#/vms/${name}`}>{name}</a>,
                State: (vm) => <StateOf it={vm} />,
                Node: ({ node }) => node ?? NOTHING,
                CPUs: (vm) => (
                  <>
                    {vm.running_cpus}
                    <PendingMark vm={vm} property="cpus" to={vm.cpus} />
                  </>
                ),
                Memory: (vm) => (
                  <>
                    {mebibytes(vm.running_memory_mib)}
                    <PendingMark vm={vm} property="memory_mib" to={mebibytes(vm.memory_mib)} />
                  </>
                ),
                Actions: (vm) =>
                  vm.template && vm.away_at == null ? (
                    <DeployAction template={vm} />
                  ) : (
                    <WorkloadActions kind="vms" it={vm} />
                  ),
              }}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}
