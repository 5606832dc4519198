// All virtual machines.
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Vm } from "../api/types";
import { mebibytes, NOTHING } from "../format";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Page, Panel } from "../parts/Page";
import { StateOf } from "../parts/State";
import { WorkloadActions } from "../parts/WorkloadActions";

export function Vms() {
  const vms = usePoll<Vm[]>("/v1/vms", EVERY_MS.list);
  return (
    <Page title="Virtual machines">
      <Panel>
        <Loaded from={vms}>
          {(rows) => (
            <List
              of="virtual machines"
              rows={rows}
              keyOf={({ name }) => name}
              textsOf={(vm) => [vm.name, vm.state, vm.node, vm.group]}
              columns={{
                Name: ({ name }) => <a href={path`#/vms/${name}`}>{name}</a>,
                State: (vm) => <StateOf it={vm} />,
                Node: ({ node }) => node ?? NOTHING,
                CPUs: ({ cpus }) => cpus,
                Memory: ({ memory_mib }) => mebibytes(memory_mib),
                Actions: (vm) => <WorkloadActions kind="vms" it={vm} />,
              }}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}
