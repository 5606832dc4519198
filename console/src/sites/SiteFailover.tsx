// The dialog that starts VMs from their replicas.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas, Volume } from "../api/types";
import { Choice, Dialog, type Opened } from "../parts/Dialog";
import { binder, CheckField, TextField } from "../parts/Fields";
import { volumeTitle } from "../volumes/names";
import { TrustField } from "./TrustField";

export function SiteFailover(opened: Opened): ReactNode {
  const volumes = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely).data ?? [];
  const [edits, setEdits] = useState({ volume: "", vms: "", test: true, trust: false });
  const bind = binder(edits, setEdits);
  const body: Schemas["SiteFailover"] = { ...edits, vms: edits.vms.split(/[\s,]+/).filter(Boolean) };
  return (
    <Dialog
      {...opened}
      isDanger={!edits.test}
      isDisabled={!edits.volume}
      onConfirm={(title) => submit(title, "POST", "/v1/site-failovers", body)}
    >
      <p>
        {edits.test
          ? "Copies named VM-test start without a network. The replication continues."
          : "The VMs start with their own UUIDs and MAC addresses. Make sure that they are off at the other site."}
      </p>
      <Form>
        <Choice<string>
          label="Volume with the replicas"
          {...bind("volume", "")}
          options={{
            "": "Choose one",
            ...Object.fromEntries(volumes.map((volume) => [volume.name, volumeTitle(volume)])),
          }}
        />
        <TextField
          label="VMs"
          help="Names, separated by commas. If it is empty, stopped VMs stay stopped and removed ones are skipped."
          {...bind("vms", "")}
        />
        <CheckField label="Only a test" {...bind("test", true)} />
        <TrustField {...bind("trust", false)} />
      </Form>
    </Dialog>
  );
}
