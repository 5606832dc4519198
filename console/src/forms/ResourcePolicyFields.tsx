// The form fields of a resource's restart and monitoring policy.
import type { ReactNode } from "react";
import type { Schemas } from "../api/types";
import { binder, CheckField, TextField } from "../parts/Fields";
import { durationText, RESOURCE_DEFAULTS, retryText } from "./policy";

export type PolicyEdits = Partial<Schemas["ResourcePolicySpec"]>;

interface Props {
  saved?: Schemas["ResourcePolicy"];
  edits: PolicyEdits;
  onChange: (edits: PolicyEdits) => void;
}

const DURATIONS = [
  ["restart_period_ms", "Restart period", "A duration such as 30s or 15min. A bare number is milliseconds."],
  ["restart_delay_ms", "Restart delay", "The delay before each restart."],
  ["looks_alive_ms", "Basic check interval", "A duration, or default for the interval of the type."],
  ["is_alive_ms", "Thorough check interval", "A duration, or default for the interval of the type."],
  ["pending_timeout_ms", "Pending timeout", "How long a start or stop may take without progress."],
  ["deadlock_timeout_ms", "Deadlock timeout", "The time after which a call counts as hung."],
] as const;

export function ResourcePolicyFields({ saved = RESOURCE_DEFAULTS, edits, onChange }: Props): ReactNode {
  const bind = binder(edits, onChange);
  return (
    <>
      <TextField
        label="Restart threshold"
        type="number"
        help="Restarts on one node within the period before the resource counts as failed there."
        placeholder={String(saved.restart_threshold)}
        value={String({ ...saved, ...edits }.restart_threshold ?? "")}
        onChange={(text) => onChange({ ...edits, restart_threshold: text ? Number(text) : null })}
      />
      {DURATIONS.map(([key, label, help]) => (
        <TextField key={key} label={label} help={help} {...bind(key, durationText(saved[key]))} />
      ))}
      <TextField
        label="Retry after"
        help="The delay before a retry after its group has failed, or never."
        {...bind("retry_after_ms", retryText(saved.retry_after_ms))}
      />
      <CheckField
        label="Affects the group"
        help="Its failure fails the group over."
        {...bind("affects_group", saved.affects_group)}
      />
      <CheckField
        label="Separate monitor"
        help="Run it in its own resource host, so that a crash or hang affects no other resource."
        {...bind("separate_monitor", saved.separate_monitor)}
      />
    </>
  );
}
