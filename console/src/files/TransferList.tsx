// The progress of this browser tab's uploads to a volume.
import { Progress } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { bytes } from "../format";
import { Trouble } from "../parts/Loaded";
import { Action } from "../parts/Page";
import { forget, isActive, pause, resume, type Transfer, useShownTransfers } from "./transfers";

const VARIANTS = {
  waiting: undefined,
  sending: undefined,
  paused: "warning",
  failed: "danger",
  done: "success",
} as const;

export function TransferList({ volume }: { volume: string }): ReactNode {
  return useShownTransfers(volume).map((transfer) => (
    <TransferProgress key={transfer.key} transfer={transfer} />
  ));
}

function TransferProgress({ transfer }: { transfer: Transfer }): ReactNode {
  const { key, target, file, state, sentBytes, failure } = transfer;
  const on = `upload of ${target}`;
  const amount = `${bytes(sentBytes)} of ${bytes(file.size)}`;
  const status = state === "sending" && failure ? `retrying (${failure.detail})` : state;
  return (
    <div role="group" aria-label={on} className="stack tight">
      <Progress
        size="sm"
        title={`${target}: ${status}`}
        variant={VARIANTS[state]}
        value={state === "done" ? 100 : (100 * sentBytes) / Math.max(file.size, 1)}
        label={amount}
        valueText={`${amount}, ${status}`}
      />
      {state === "failed" && failure && <Trouble problem={failure} />}
      <div className="row">
        {state !== "done" && (
          <Action
            verb={isActive(transfer) ? "Pause" : "Resume"}
            on={on}
            onClick={() => (isActive(transfer) ? pause : resume)(key)}
          />
        )}
        {!isActive(transfer) && <Action verb="Dismiss" on={on} onClick={() => forget(key)} />}
      </div>
    </div>
  );
}
