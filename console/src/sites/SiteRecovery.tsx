// What a failover to this site would do, and the actions around it.
import { Alert, Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { FailoverStep, Schemas } from "../api/types";
import { TrustField } from "../backups/TrustField";
import { dateTime, NOTHING } from "../format";
import { ConfirmAction, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { binder, TextField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { State } from "../parts/State";
import { namesIn } from "../vms/names";
import { ACTIONS, age, summary, useAging } from "./plan";
import { SiteFailover } from "./SiteFailover";
import { SiteMap } from "./SiteMap";

export function SiteRecovery(): ReactNode {
  useAging();
  const plan = usePoll<FailoverStep[]>("/v1/failover-plan", EVERY_MS.rarely);
  const actions = (
    <>
      <DialogAction
        verb="Fail over"
        on="to this site"
        needs="administer"
        dialog={(opened) => <SiteFailover {...opened} />}
      />
      <ConfirmAction
        verb="Remove test"
        on="VMs"
        needs="administer"
        isDanger
        onConfirm={(title) => submit(title, "DELETE", "/v1/site-tests")}
      >
        The VMs of all test failovers are powered off and removed, with their disks. The replicas are kept.
      </ConfirmAction>
      <DialogAction
        verb="Fail back"
        on="to the first site"
        needs="administer"
        dialog={(opened) => <Failback {...opened} />}
      />
      <DialogAction
        verb="Reclaim"
        on="VMs from the other site"
        needs="administer"
        isDanger
        dialog={(opened) => <Reclaim {...opened} />}
      />
    </>
  );
  return (
    <>
      <Panel title="Failover plan" actions={actions}>
        <Loaded from={plan}>{(steps) => <Plan steps={steps} />}</Loaded>
      </Panel>
      <SiteMap />
    </>
  );
}

const NAMES_SHOWN = 10;

function Plan({ steps }: { steps: FailoverStep[] }): ReactNode {
  if (steps.length === 0)
    return (
      <Empty title="No replicated VMs">
        When a schedule of another cluster replicates VMs to this one, they appear here in their start order.
      </Empty>
    );
  const lacking = steps.filter(({ action }) => action === "no-replica").map(({ vm }) => vm);
  const more = lacking.length > NAMES_SHOWN ? ` and ${lacking.length - NAMES_SHOWN} more` : "";
  return (
    <>
      <p>{summary(steps)}</p>
      {lacking.length > 0 && (
        <Alert
          variant="warning"
          isInline
          component="p"
          title={`No replica of ${lacking.slice(0, NAMES_SHOWN).join(", ")}${more}`}
        />
      )}
      <List
        of="VMs in start order"
        rows={steps}
        // A removed VM and its successor can have the same name.
        keyOf={(step) => steps.indexOf(step)}
        textsOf={(step) => [step.vm, ACTIONS[step.action], ...step.volumes, ...step.bridges]}
        sortBy={{ VM: (step) => step.vm, "Replica age": (step) => -(step.replica_unix_ms ?? 0) }}
        columns={{
          VM: ({ vm }) => vm,
          Action: ({ action }) => (
            <State is={action === "no-replica" ? "warning" : action} text={ACTIONS[action]} />
          ),
          "Replica age": ({ replica, replica_unix_ms }) =>
            replica_unix_ms ? (
              <>
                <p>{age(replica_unix_ms)}</p>
                <p className="subtle">{replica}</p>
              </>
            ) : (
              NOTHING
            ),
          Priority: ({ priority }) => priority ?? NOTHING,
          "Starts after": ({ start_after }) => start_after.join(", ") || NOTHING,
          Volumes: ({ volumes }) => volumes.join(", ") || NOTHING,
          Bridges: ({ bridges }) => bridges.join(", ") || NOTHING,
          "Last reported": ({ reported_unix_ms }) =>
            reported_unix_ms ? dateTime(reported_unix_ms) : "Never",
        }}
      />
    </>
  );
}

function Failback(opened: Opened): ReactNode {
  const [edits, setEdits] = useState({ to: "", vms: "", trust: false });
  const bind = binder(edits, setEdits);
  const body: Schemas["SiteFailback"] = { to: edits.to.trim(), vms: namesIn(edits.vms), trust: edits.trust };
  return (
    <Dialog
      {...opened}
      isDanger
      isDisabled={!body.to}
      onConfirm={(title) => submit(title, "POST", "/v1/site-failbacks", body)}
    >
      <p>
        The VMs are shut down here, and start at the first site with their changes, which replace their old
        disks there. Then they are removed here.
      </p>
      <Form>
        <TextField
          label="First site"
          isRequired
          help="A host of that cluster that every node reaches with SSH. With HOST:VOLUME, all files go to that volume instead of their original ones."
          {...bind("to", "")}
        />
        <TextField
          label="VMs"
          help="Names, separated by commas. If it is empty, all that have failed over to this cluster return."
          {...bind("vms", "")}
        />
        <TrustField {...bind("trust", false)} />
      </Form>
    </Dialog>
  );
}

function Reclaim(opened: Opened): ReactNode {
  const [names, setNames] = useState("");
  const body: Schemas["SiteReclaim"] = { vms: namesIn(names) };
  return (
    <Dialog
      {...opened}
      isDanger
      isDisabled={body.vms.length === 0}
      onConfirm={(title) => submit(title, "POST", "/v1/site-reclaims", body)}
    >
      <p>
        VMs that have failed over to the other site can start here again, from their old disks and without
        what they have written there. Remove them at that site. To keep their changes, fail back from there
        instead.
      </p>
      <Form>
        <TextField
          label="VMs"
          isRequired
          help="Names, separated by commas."
          value={names}
          onChange={setNames}
        />
      </Form>
    </Dialog>
  );
}
