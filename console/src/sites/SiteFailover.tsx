// The dialog that moves VMs to this site, or tests that.
import { Alert, Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { query } from "../api/client";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import { CONTROLS } from "../api/remedies";
import type { FailoverStep, Schemas, Volume } from "../api/types";
import { TrustField } from "../backups/TrustField";
import { Collapsed } from "../forms/Collapsed";
import { VmPicker } from "../forms/VmPicker";
import { Choice, Dialog, type Opened } from "../parts/Dialog";
import { binder, CheckField, TextField } from "../parts/Fields";
import { Loaded } from "../parts/Loaded";
import { Prose } from "../parts/Prose";
import { someOf } from "../vms/names";
import { volumeTitle } from "../volumes/names";
import { having, losses, outstanding, summary } from "./plan";

const DEFAULTS = {
  volume: "",
  scope: "plan",
  vms: [] as string[],
  snapshot: "",
  test: true,
  network: "",
  accept_loss: false,
  force: false,
  trust: false,
};
const REFUSALS_SHOWN = 3;

export function SiteFailover(opened: Opened): ReactNode {
  const volumes = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely).data ?? [];
  const [edits, setEdits] = useState(DEFAULTS);
  const bind = binder(edits, setEdits);
  const { test, trust, force, accept_loss } = edits;
  const [volume, isPicking] = [edits.volume || undefined, edits.scope === "picked"];
  const plan = usePoll<FailoverStep[]>("/v1/failover-plan" + query({ volume }), EVERY_MS.rarely);
  const steps = outstanding(plan.data ?? []);
  // A site that responds also hands over a VM that has no replica.
  const usable = steps.filter(({ replica, lossless }) => replica || (lossless && !test && !force));
  const offered = [...new Set(usable.map(({ vm }) => vm))];
  const vms = isPicking ? offered.filter((vm) => edits.vms.includes(vm)) : [];
  const snapshot = (vms.length === 1 && edits.snapshot.trim()) || undefined;
  const body: Partial<Schemas["SiteFailover"]> = {
    volume,
    vms,
    snapshot,
    test,
    ...(test ? { network: edits.network.trim() || undefined } : { accept_loss, force }),
    trust,
  };
  return (
    <Dialog
      {...opened}
      {...(test && { verb: "Test", on: "the failover" })}
      isDanger={!test}
      isDisabled={isPicking && vms.length === 0}
      onConfirm={(title) => submit(title, "POST", "/v1/site-failovers", body)}
    >
      {test ? (
        <p>Copies named VM-test start from the replicas. The originals and their replication continue.</p>
      ) : (
        <>
          <p>
            <b>If the other site responds, this is a planned move.</b> It sends each VM&apos;s changes, shuts
            the VM down and sends the rest. The VM starts here with all its writes.
          </p>
          <p>
            <b>If it is silent, the VMs start from their replicas,</b> and lose what they have written since.
            Make sure that they are off at that site.
          </p>
        </>
      )}
      <Form>
        <CheckField label="Only a test" {...bind("test", true)} />
        <Choice<string>
          label="VMs"
          {...bind("scope", "")}
          options={{ plan: "As in the plan", picked: "Only those that I select" }}
        />
        {isPicking && (
          <VmPicker
            label="Selected VMs"
            help="These start whatever their state at the other site."
            vms={offered}
            {...bind<string[]>("vms", [])}
          />
        )}
        {test ? (
          <TextField
            label="Isolated network"
            help="Optional: a bridge that is only for tests. Without it, the copies have no network cards."
            {...bind("network", "")}
          />
        ) : (
          <CheckField
            label={CONTROLS["accept-loss"]}
            help="If the other site is silent, also use a replica that is known to be older than its VM's stop. Otherwise that VM is refused."
            {...bind("accept_loss", false)}
          />
        )}
        {!test && (
          <Loaded from={plan}>
            {() => (
              <Preview
                steps={(isPicking ? steps.filter(({ vm }) => vms.includes(vm)) : steps).map((step) =>
                  force || snapshot ? { ...step, lossless: false } : step,
                )}
                isPicked={isPicking}
                snapshot={snapshot}
                hasOverrides={accept_loss || force || trust}
              />
            )}
          </Loaded>
        )}
        <Collapsed title="Advanced">
          <Choice<string>
            label="Volume with the replicas"
            {...bind("volume", "")}
            options={{
              "": "All volumes",
              ...Object.fromEntries(volumes.map((it) => [it.name, volumeTitle(it)])),
            }}
          />
          {vms.length === 1 && (
            <TextField
              label={CONTROLS["choose-replica"]}
              placeholder="The newest"
              help={!test && "If the other site responds, this needs force."}
              {...bind("snapshot", "")}
            />
          )}
          {!test && (
            <CheckField
              label={CONTROLS["force-failover"]}
              help="Later writes are lost, and bridges are not checked. The VMs run at both sites until the other site learns of the failover and stops them."
              {...bind("force", false)}
            />
          )}
          <TrustField {...bind("trust", false)} />
        </Collapsed>
      </Form>
    </Dialog>
  );
}

interface PreviewProps {
  steps: FailoverStep[];
  isPicked: boolean;
  snapshot?: string;
  /** The plan knows nothing of these options, which may lift its refusals. */
  hasOverrides: boolean;
}

function Preview({ steps, isPicked, snapshot, hasOverrides }: PreviewProps): ReactNode {
  const refused = having(steps, "refused");
  const title = `${hasOverrides ? "Without your options, it" : "It"} would be refused for ${someOf(refused.map(({ vm }) => vm))}`;
  return (
    <>
      {refused.length > 0 && (
        <Alert variant={hasOverrides ? "warning" : "danger"} isInline component="p" title={title}>
          {refused.slice(0, REFUSALS_SHOWN).map(({ vm, refusal }, index) => (
            <Prose key={index} text={`${vm}: ${refusal}`} />
          ))}
        </Alert>
      )}
      <p role="status">
        {snapshot ? `The writes since ${snapshot} are lost.` : isPicked ? losses(steps) : summary(steps)}
      </p>
    </>
  );
}
