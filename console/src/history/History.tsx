// The charts of a VM or volume for the last hour, day or week, and the events that they mark.
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { usePoll } from "../api/poll";
import type { Schemas, Timeline, Vm, Volume } from "../api/types";
import { bytes, number } from "../format";
import { Collapsed } from "../forms/Collapsed";
import { CheckField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { Chart } from "./Chart";
import { PeriodChoice, SilentNodes, usePeriod } from "./parts";
import {
  bytesPerS,
  latency,
  type MarkKind,
  MARKS,
  namesOf,
  percent,
  PERIODS,
  REPLY_MS_MAX,
  stepsOf,
  timeIn,
} from "./timeline";

export function VmHistory({ vm }: { vm: Vm }): ReactNode {
  return (
    <History<Schemas["VmHistory"]> at={path`/v1/vms/${vm.name}/metrics`}>
      {({ timeline, samples }) => {
        const data = {
          timeline,
          samples: samples.map(({ at_unix_ms, rates }) => ({ at_unix_ms, ...rates })),
        };
        return (
          <>
            <Chart
              {...data}
              title="CPU (100% is one CPU)"
              format={percent}
              lines={{ Busy: (it) => it.cpus }}
            />
            <Chart
              {...data}
              title="Memory"
              format={bytes}
              isBinary
              lines={{ Used: (it) => it.memory_bytes }}
            />
            <Chart
              {...data}
              title="Network traffic"
              format={bytesPerS}
              isBinary
              lines={{ Received: (it) => it.received_bytes_per_s, Sent: (it) => it.sent_bytes_per_s }}
            />
            <Chart
              {...data}
              title="Disk IOPS"
              format={number}
              lines={{ Reads: (it) => it.reads_per_s, Writes: (it) => it.writes_per_s }}
            />
            <Chart
              {...data}
              title="Disk throughput"
              format={bytesPerS}
              isBinary
              lines={{ Reads: (it) => it.read_bytes_per_s, Writes: (it) => it.written_bytes_per_s }}
            />
            <Chart
              {...data}
              title="Disk latency"
              format={latency}
              lines={{ Reads: (it) => it.read_latency_ms, Writes: (it) => it.write_latency_ms }}
            />
          </>
        );
      }}
    </History>
  );
}

export function VolumeHistory({ volume }: { volume: Volume }): ReactNode {
  return (
    <History<Schemas["VolumeHistory"]> at={path`/v1/volumes/${volume.name}/metrics`}>
      {(data) => (
        <>
          <Chart
            {...data}
            title="IOPS"
            format={number}
            lines={{ Reads: (it) => it.reads_per_s, Writes: (it) => it.writes_per_s }}
          />
          <Chart
            {...data}
            title="Latency"
            format={latency}
            lines={{ Reads: (it) => it.read_latency_ms, Writes: (it) => it.write_latency_ms }}
          />
          <Chart
            {...data}
            title="Space"
            format={bytes}
            isBinary
            top={volume.size_bytes}
            lines={{ Used: (it) => it.used_bytes }}
          />
        </>
      )}
    </History>
  );
}

interface Props<H> {
  at: string;
  /** Gets the history without the marks that the user has hidden. */
  children: (history: H) => ReactNode;
}

function History<H extends { timeline: Timeline }>({ at, children }: Props<H>): ReactNode {
  const [period, setPeriod] = usePeriod(PERIODS);
  const [hidden, setHidden] = useState<MarkKind[]>([]);
  const polled = usePoll<H>(at + query({ last_s: period.lastS }), period.everyMs, REPLY_MS_MAX);
  const shown = (timeline: Timeline): Timeline => ({
    ...timeline,
    marks: timeline.marks.filter(({ kind }) => !hidden.includes(kind)),
  });
  const history = polled.data;
  return (
    <>
      <Panel title="History" actions={<PeriodChoice of={PERIODS} value={period} onChange={setPeriod} />}>
        <Loaded from={polled}>
          {({ timeline }) => (
            <>
              <SilentNodes nodes={timeline.silent_nodes} />
              <p className="subtle">
                Each point is the mean of {number(timeline.step_s / 60)} min.
                {timeline.marks.length === 0 && " There were no events to mark."}
              </p>
              {timeline.marks.length > 0 && (
                <>
                  <Legend marks={timeline.marks} hidden={hidden} onChange={setHidden} />
                  <MarkList timeline={shown(timeline)} />
                </>
              )}
            </>
          )}
        </Loaded>
      </Panel>
      {history && (
        <div className="tiles charts">{children({ ...history, timeline: shown(history.timeline) })}</div>
      )}
    </>
  );
}

interface LegendProps {
  marks: Timeline["marks"];
  hidden: MarkKind[];
  onChange: (hidden: MarkKind[]) => void;
}

/** A kind can be hidden, because the snapshots of a week's schedule would cover the others. */
function Legend({ marks, hidden, onChange }: LegendProps): ReactNode {
  const kinds = (Object.keys(MARKS) as MarkKind[]).filter((kind) => marks.some((mark) => mark.kind === kind));
  return (
    <div className="row" role="group" aria-label="Marked events">
      {kinds.map((kind) => (
        <CheckField
          key={kind}
          label={`${MARKS[kind].name} (${MARKS[kind].letter})`}
          value={!hidden.includes(kind)}
          onChange={(isShown) => onChange(isShown ? hidden.filter((it) => it !== kind) : [...hidden, kind])}
        />
      ))}
    </div>
  );
}

function MarkList({ timeline }: { timeline: Timeline }): ReactNode {
  const time = timeIn(timeline);
  return (
    <Collapsed title="List of marked events">
      <List
        of="marked events"
        rows={stepsOf(timeline.marks).reverse()}
        keyOf={({ unixMs }) => unixMs}
        columns={{
          From: ({ unixMs }) => time(unixMs),
          To: ({ unixMs }) => time(unixMs + 1000 * timeline.step_s),
          Events: ({ kinds }) => namesOf(kinds),
        }}
      />
    </Collapsed>
  );
}
