// Turns the counters of a running VM into rates.
import { useState } from "react";
import { type Failure, path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas, Vm } from "../api/types";
import { isActive } from "./devices";

type Stats = Schemas["VmStats"];

export interface Usage {
  stats?: Stats;
  failure?: Failure;
  /** The growth of a counter per second. Undefined until there are two replies of the same QEMU. */
  rate: (counter: (stats: Stats) => number | undefined) => number | undefined;
}

export function useUsage(vm: Vm): Usage {
  const { data, failure } = usePoll<Stats>(
    isActive(vm) ? path`/v1/vms/${vm.name}/stats` : undefined,
    EVERY_MS.list,
  );
  const run = `${vm.node} ${vm.since_unix_ms}`;
  const [seen, setSeen] = useState<{ run?: string; latest?: Stats; previous?: Stats }>({});
  if (data !== seen.latest)
    setSeen({ run, latest: data, previous: run === seen.run ? seen.latest : undefined });
  const stats = isActive(vm) && !failure && run === seen.run ? seen.latest : undefined;
  return {
    stats,
    failure: isActive(vm) ? failure : undefined,
    rate(counter) {
      if (!stats || !seen.previous) return undefined;
      const growth = (counter(stats) ?? NaN) - (counter(seen.previous) ?? NaN);
      const elapsedMs = stats.at_unix_ms - seen.previous.at_unix_ms;
      return growth >= 0 && elapsedMs > 0 ? (growth * 1000) / elapsedMs : undefined;
    },
  };
}
