// One volume: the mode of every node and its reason, and the last hour.
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { NodeMode, Sample, Volume } from "../api/types";
import { bytes, dateTime, NOTHING, number, sentence } from "../format";
import { Chart } from "../parts/Chart";
import { EventList } from "../parts/EventList";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Facts, Page, Panel } from "../parts/Page";
import { State, StateOf } from "../parts/State";
import { VolumeActions } from "../parts/VolumeActions";
import { Space } from "../parts/VolumeList";

const WAYS: Record<string, string> = {
  direct: "Directly to the LUN",
  "block-redirected": "Over the network, to the coordinator's path",
  "fs-redirected": "Over the network, through the coordinator's file system",
  paused: "Reads and writes wait",
};

export function VolumePage({ name }: { name: string }) {
  const polled = usePoll<Volume>(path`/v1/volumes/${name}`, EVERY_MS.modes);
  return (
    <Page title={name} actions={polled.data && <VolumeActions volume={polled.data} />}>
      <Loaded from={polled}>
        {(volume) => (
          <>
            <Panel>
              <Facts
                of={{
                  State: <StateOf it={volume} />,
                  Coordinator: volume.coordinator ?? NOTHING,
                  "Preferred nodes": volume.preferred.join(", ") || NOTHING,
                  "File system": volume.fs,
                  Space: <Space of={volume} />,
                }}
              />
            </Panel>
            <Panel title="I/O mode per node">
              <Modes modes={volume.modes} />
            </Panel>
            <History of={volume} />
            <Panel title="Latest events">
              <EventList limit={5} text={name} />
            </Panel>
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Modes({ modes }: { modes: NodeMode[] }) {
  const troubledFirst = [...modes].sort((a, b) => Number(a.mode === "direct") - Number(b.mode === "direct"));
  return (
    <List
      of="nodes"
      rows={troubledFirst}
      keyOf={({ node }) => node}
      columns={{
        Node: ({ node }) => node,
        Mode: ({ mode }) => <State is={mode} />,
        Reason: ({ reason }) => sentence(reason) || NOTHING,
        "Data path": ({ mode }) => WAYS[mode] ?? NOTHING,
        Since: ({ since_unix_ms }) => dateTime(since_unix_ms),
      }}
    />
  );
}

function History({ of }: { of: Volume }) {
  const history = usePoll<Sample[]>(path`/v1/volumes/${of.name}/history`, EVERY_MS.rarely);
  return (
    <Loaded from={history}>
      {(samples) => (
        <div className="tiles wide">
          <Chart
            title="IOPS"
            samples={samples}
            format={number}
            lines={{ Reads: (sample) => sample.reads_per_s, Writes: (sample) => sample.writes_per_s }}
          />
          <Chart
            title="Latency"
            samples={samples}
            format={(ms) => `${number(ms)} ms`}
            lines={{ Reads: (sample) => sample.read_latency_ms, Writes: (sample) => sample.write_latency_ms }}
          />
          <Chart
            title="Space"
            samples={samples}
            format={bytes}
            top={of.size_bytes}
            lines={{ Used: (sample) => sample.used_bytes }}
          />
        </div>
      )}
    </Loaded>
  );
}
