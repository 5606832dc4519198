// A state, mode or severity: always as a word, with colour and icon besides.
import { Label, Progress } from "@patternfly/react-core";
import type { Movement, Vm } from "../api/types";
import { Prose } from "./Prose";

const WORDS = {
  success: ["up", "online", "running", "direct", "passed", "done", "clean", "no-damage-seen"],
  warning: [
    "warning",
    "block-redirected",
    "fs-redirected",
    "paused",
    "frozen",
    "isolated",
    "partially online",
    "unknown",
    "cancelled",
  ],
  danger: ["error", "down", "failed", "hung", "quarantined", "unavailable", "damaged"],
  info: ["starting", "stopping", "moving", "pending", "releasing", "draining", "joining"],
};
const STATUSES = Object.keys(WORDS) as (keyof typeof WORDS)[];

export function State({ is, text = is }: { is: string; text?: string }) {
  const status = STATUSES.find((status) => WORDS[status].includes(is));
  return (
    <Label status={status} variant={status === "warning" || status === "danger" ? "filled" : "outline"}>
      {text}
    </Label>
  );
}

/** Adds why something is not as it should be, or how far its move has come. */
export function StateOf({
  it: { state, reason, moving, pending_changes, saved, template, away_at },
}: {
  it: { state: string; reason: string; moving?: Movement | null } & Pick<
    Vm,
    "pending_changes" | "saved" | "template" | "away_at"
  >;
}) {
  if (away_at != null && state === "stopped")
    return (
      <div>
        <State is="away" />
        <p className="subtle">At the site {away_at}</p>
      </div>
    );
  if (template) return <State is="template" />;
  const note = moving ? [`to ${moving.to}`, moving.progress].filter(Boolean).join("; ") : reason;
  const pending = pending_changes?.map(({ property }) => property).join(", ");
  return (
    <div>
      <State is={state} text={saved ? "saved" : state} />
      {note && !WORDS.success.includes(state) && <Prose isSubtle text={note} />}
      {pending && <Prose isSubtle text={`Pending until the next cold start: ${pending}`} />}
      {moving?.percent != null && (
        <Progress size="sm" measureLocation="outside" value={moving.percent} aria-label="Memory sent" />
      )}
    </div>
  );
}
