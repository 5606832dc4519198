// The VMs in the order of their load, or of their space.
import { Form } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { path, query } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas, Volume } from "../api/types";
import { bytes, dateTime, NOTHING, number } from "../format";
import { Choice } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Page, Panel } from "../parts/Page";
import { Tabbed } from "../parts/Tabbed";
import { useRemembered } from "../shell/address";
import { PeriodChoice, SilentNodes, usePeriod } from "./parts";
import { SpaceUsage } from "./SpaceUsage";
import { bytesPerS, latency, percent, type Period, PERIODS, REPLY_MS_MAX } from "./timeline";

type Metric = "cpu" | "memory" | "network" | "iops" | "throughput" | "latency";

const NOW: Period = { label: "Now", everyMs: EVERY_MS.rarely };
const METRICS: Record<Metric, string> = {
  cpu: "CPU",
  memory: "Memory",
  network: "Network traffic",
  iops: "Disk IOPS",
  throughput: "Disk throughput",
  latency: "Disk latency",
};
const FORMATS: Record<Metric, (value: number) => string> = {
  cpu: percent,
  memory: bytes,
  network: bytesPerS,
  iops: number,
  throughput: bytesPerS,
  latency,
};

export function RankingPage({ name }: { name?: string }): ReactNode {
  return (
    <Page title="VM ranking">
      <Tabbed
        label="Rankings"
        selected={name}
        onSelect={(key) => location.assign(`#/vm-ranking/${key}`)}
        tabs={{ Load: <ByLoad />, Space: <BySpace /> }}
      />
    </Page>
  );
}

function ByLoad(): ReactNode {
  const [period, setPeriod] = usePeriod([NOW, ...PERIODS]);
  const [metric, setMetric] = useRemembered<Metric>("metric", "cpu");
  return (
    <Panel
      title="By load"
      actions={<PeriodChoice of={[NOW, ...PERIODS]} value={period} onChange={setPeriod} />}
    >
      <Form className="filter">
        <Choice label="Rank by" value={metric} options={METRICS} onChange={setMetric} />
      </Form>
      {/* The key discards the last reply, whose peaks are in another unit. */}
      <Ranked key={`${metric} ${period.label}`} metric={metric} period={period} />
    </Panel>
  );
}

function Ranked({ metric, period }: { metric: Metric; period: Period }): ReactNode {
  const at = "/v1/vm-ranking" + query({ sort: metric, last_s: period.lastS });
  const polled = usePoll<Schemas["Ranking"]>(at, period.everyMs, REPLY_MS_MAX);
  return (
    <Loaded from={polled}>
      {({ vms, silent_nodes }) => (
        <>
          <SilentNodes nodes={silent_nodes} />
          <p className="subtle">
            {period.lastS
              ? "Means over the time that each VM ran. The peak is its busiest minute."
              : "Means over the last 10 to 20 s."}{" "}
            100% is one busy CPU.
          </p>
          <List<Schemas["RankedVm"]>
            of="virtual machines"
            rows={vms}
            keyOf={({ vm }) => vm}
            textsOf={({ vm, node }) => [vm, node]}
            empty={<Empty title="No load recorded">VMs that did not run in this period are omitted.</Empty>}
            columns={{
              VM: ({ vm }) => <a href={path`#/vms/${vm}`}>{vm}</a>,
              Node: ({ node }) => node ?? NOTHING,
              CPU: ({ rates }) => percent(rates.cpus),
              Memory: ({ rates }) => bytes(rates.memory_bytes),
              Network: ({ rates }) => bytesPerS(rates.received_bytes_per_s + rates.sent_bytes_per_s),
              IOPS: ({ rates }) => number(rates.reads_per_s + rates.writes_per_s),
              Throughput: ({ rates }) => bytesPerS(rates.read_bytes_per_s + rates.written_bytes_per_s),
              "Read latency": ({ rates }) => latency(rates.read_latency_ms),
              "Write latency": ({ rates }) => latency(rates.write_latency_ms),
              ...(period.lastS && {
                Peak: ({ peak }) => FORMATS[metric](peak),
                "Peak at": ({ peak, peak_unix_ms }) => (peak ? dateTime(peak_unix_ms) : NOTHING),
              }),
            }}
          />
        </>
      )}
    </Loaded>
  );
}

function BySpace(): ReactNode {
  const polled = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely);
  return <Loaded from={polled}>{(volumes) => <SpaceUsage title="By space" volumes={volumes} />}</Loaded>;
}
