// The dialog that starts VMs from their replicas.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { query } from "../api/client";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { FailoverStep, Schemas, Volume } from "../api/types";
import { TrustField } from "../backups/TrustField";
import { Choice, Dialog, type Opened } from "../parts/Dialog";
import { binder, CheckField, TextField } from "../parts/Fields";
import { Loaded } from "../parts/Loaded";
import { namesIn } from "../vms/names";
import { volumeTitle } from "../volumes/names";
import { summary } from "./plan";

const DEFAULTS = { volume: "", vms: "", snapshot: "", test: true, network: "", force: false, trust: false };

export function SiteFailover(opened: Opened): ReactNode {
  const volumes = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely).data ?? [];
  const [edits, setEdits] = useState(DEFAULTS);
  const bind = binder(edits, setEdits);
  const { test, trust } = edits;
  const [vms, volume] = [namesIn(edits.vms), edits.volume || undefined];
  const body: Partial<Schemas["SiteFailover"]> = {
    volume,
    vms,
    snapshot: (vms.length === 1 && edits.snapshot.trim()) || undefined,
    test,
    ...(test ? { network: edits.network.trim() || undefined } : { force: edits.force }),
    trust,
  };
  return (
    <Dialog
      {...opened}
      {...(test && { verb: "Test", on: "the failover" })}
      isDanger={!test}
      onConfirm={(title) => submit(title, "POST", "/v1/site-failovers", body)}
    >
      <p>
        {test
          ? "Copies named VM-test start. The replication continues."
          : "The VMs start with their own UUIDs and MAC addresses, and without what they have written since their replicas were taken. Make sure that they are off at the other site."}
      </p>
      <Form>
        <CheckField label="Only a test" {...bind("test", true)} />
        <Choice<string>
          label="Volume with the replicas"
          {...bind("volume", "")}
          options={{
            "": "All volumes",
            ...Object.fromEntries(volumes.map((it) => [it.name, volumeTitle(it)])),
          }}
        />
        <TextField
          label="VMs"
          help="Names, separated by commas. These start whatever their state at the other site. If it is empty, the plan applies."
          {...bind("vms", "")}
        />
        {vms.length === 1 && <TextField label="Replica" placeholder="The newest" {...bind("snapshot", "")} />}
        {test ? (
          <TextField
            label="Isolated network"
            help="Optional: a bridge that is only for tests. Without it, the copies have no network cards."
            {...bind("network", "")}
          />
        ) : (
          <CheckField
            label="Fail over although the other site runs the VMs"
            help="They run at both sites until the other site learns of the failover and stops them."
            {...bind("force", false)}
          />
        )}
        <TrustField {...bind("trust", false)} />
      </Form>
      {!test && vms.length === 0 && <Preview key={volume} volume={volume} />}
    </Dialog>
  );
}

function Preview({ volume }: { volume?: string }): ReactNode {
  const plan = usePoll<FailoverStep[]>("/v1/failover-plan" + query({ volume }), EVERY_MS.rarely);
  return <Loaded from={plan}>{(steps) => <p role="status">{summary(steps)}</p>}</Loaded>;
}
