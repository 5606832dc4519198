// The form fields of a group's placement and failover policy.
import { TextInput } from "@patternfly/react-core";
import type { ReactNode } from "react";
import type { Group, Schemas } from "../api/types";
import { Choice } from "../parts/Dialog";
import { binder, CheckField, TextField } from "../parts/Fields";
import { durationText, GROUP_DEFAULTS, MOVE_KINDS, priorityText } from "./policy";
import { NameRows, Rows } from "./Rows";

type GroupSpec = Schemas["GroupSpec"];

interface Props {
  saved?: Group;
  edits: GroupSpec;
  onChange: (edits: GroupSpec) => void;
}

export function GroupPolicyFields({ saved, edits, onChange }: Props): ReactNode {
  const policy = saved?.policy ?? GROUP_DEFAULTS;
  const bind = binder(edits, onChange);
  return (
    <>
      <NameRows
        label="Preferred nodes"
        item="preferred node"
        from="/v1/nodes"
        help="In order of preference. The group can also run on other nodes."
        {...bind("preferred", policy.preferred)}
      />
      <TextField
        label="Priority"
        help="high, medium, low, no-auto-start, or 0 to 10000. Higher priorities start first."
        {...bind("priority", priorityText(policy.priority))}
      />
      <TextField
        label="Failback"
        help="When to return to a preferred node: never, at-once, or a daily window such as 22:00-04:00."
        {...bind("failback", policy.failback)}
      />
      <TextField
        label="Failover threshold"
        help="Failovers allowed within the period, or default for the number of nodes minus one."
        {...bind("failover_threshold", String(policy.failover_threshold ?? "default"))}
      />
      <TextField
        label="Failover period"
        help="A duration such as 90min or 6h."
        {...bind("failover_period_ms", durationText(policy.failover_period_ms))}
      />
      <TextField
        label="VM restart delay"
        help="How long VMs wait for a lost node to return, such as 60s, or default for the cluster's setting."
        {...bind("vm_restart_delay_ms", durationText(policy.vm_restart_delay_ms))}
      />
      <NameRows
        label="Start after"
        item="group"
        from="/v1/groups"
        except={saved?.name}
        help="Groups that must be online first."
        {...bind("start_after", policy.start_after)}
      />
      <TextField
        label="Start delay"
        help="How long to wait after those groups have come online, such as 30s."
        {...bind("start_after_delay_ms", durationText(policy.start_after_delay_ms))}
      />
      <TextField
        label="Guest agent wait"
        help="Wait until the guest agents of their VMs respond, but at most this long, such as 10min."
        {...bind("start_after_agent_ms", durationText(policy.start_after_agent_ms))}
      />
      <Rows<Schemas["AntiAffinity"]>
        label="Anti-affinity"
        item="class"
        next={{ class: "", hard: false }}
        help="Groups of the same class avoid each other. With Hard, the group stays offline rather than share a node."
        {...bind("anti_affinity", policy.anti_affinity)}
      >
        {(rule, label, set) => (
          <>
            <TextInput
              aria-label={label}
              value={rule.class}
              onChange={(_, to) => set({ ...rule, class: to })}
            />
            <CheckField label="Hard" value={rule.hard ?? false} onChange={(hard) => set({ ...rule, hard })} />
          </>
        )}
      </Rows>
      <Choice
        label="VMs during a drain or failback"
        options={MOVE_KINDS}
        {...bind("move_kind", policy.move_kind)}
      />
      <CheckField
        label="Persistent"
        help="After a restart of the whole cluster, start on the last owner."
        {...bind("persistent", policy.persistent)}
      />
    </>
  );
}
