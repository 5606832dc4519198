// One virtual machine, with its screen and serial line.
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Vm } from "../api/types";
import { mebibytes, NOTHING } from "../format";
import { Guest } from "../guest/Guest";
import { EventList } from "../parts/EventList";
import { Loaded } from "../parts/Loaded";
import { Facts, Page, Panel } from "../parts/Page";
import { StateOf } from "../parts/State";
import { WorkloadActions } from "../parts/WorkloadActions";

export function VmPage({ name }: { name: string }) {
  const polled = usePoll<Vm>(path`/v1/vms/${name}`, EVERY_MS.one);
  return (
    <Page title={name} actions={polled.data && <WorkloadActions kind="vms" it={polled.data} />}>
      <Loaded from={polled}>
        {(vm) => (
          <>
            <Panel>
              <Facts
                of={{
                  State: <StateOf it={vm} />,
                  Node: vm.node ?? NOTHING,
                  Group: <a href={path`#/groups/${vm.group}`}>{vm.group}</a>,
                  CPUs: vm.cpus,
                  Memory: mebibytes(vm.memory_mib),
                }}
              />
            </Panel>
            <Panel title="Guest">
              <Guest vm={vm} />
            </Panel>
            <Panel title="Latest events">
              <EventList limit={5} text={name} />
            </Panel>
          </>
        )}
      </Loaded>
    </Page>
  );
}
