// Follows a shutdown of the cluster to its end. It is no task, since every node that could run one stops.
import { Failure, request } from "../api/client";
import { EVERY_MS } from "../api/poll";
import type { Schemas } from "../api/types";
import { someOf } from "../vms/names";

type Progress = Schemas["Shutdown"];

/** The last node reports the end for only three seconds, so no request may wait longer. */
const REPLY_MS_MAX = 2_000;
/** Time for csvd to restart during the shutdown. */
const SILENCE_MS_MAX = 20_000;

export const STAGES: Record<Progress["stage"], string> = {
  none: "",
  groups: "Stopping guests and services",
  programs: "Waiting for other applications to close their files",
  volumes: "Unmounting the volumes",
  done: "All nodes have stopped. The hosts can be powered off.",
};

export const CHECK_NODES =
  "Before you cut the power, check with `systemctl status csvd` that every node has stopped.";

function describe({ stage, stopping_groups, nodes }: Progress): string {
  const names = stage === "groups" ? stopping_groups : nodes;
  return STAGES[stage] + (names.length > 0 ? `: ${someOf(names)}` : "");
}

/** Returns the notes for the user when all nodes have stopped. Silence is never taken for that. */
export async function followShutdown(show: (progress: string) => void): Promise<string[]> {
  let [last, heard] = ["The shutdown was ordered", performance.now()];
  for (;;) {
    const progress = await request<Progress>("GET", "/v1/shutdown", undefined, REPLY_MS_MAX).catch(
      () => undefined,
    );
    if (progress?.stage === "done")
      return [...progress.warnings.map((text) => `warning: ${text}`), STAGES.done];
    if (progress && progress.stage !== "none") [last, heard] = [describe(progress), performance.now()];
    else if (performance.now() - heard > SILENCE_MS_MAX)
      throw new Failure(
        0,
        `the console has not seen the end of the shutdown. Last stage: ${last}`,
        CHECK_NODES,
      );
    show(last);
    await new Promise((resolve) => setTimeout(resolve, EVERY_MS.modes));
  }
}
