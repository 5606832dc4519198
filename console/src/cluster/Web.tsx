// How the nodes serve the API and the console.
import { Alert, Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { changedFields, useInitial } from "../api/edits";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Resource } from "../api/types";
import { NOTHING } from "../format";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { CheckField, TextField } from "../parts/Fields";
import { Loaded } from "../parts/Loaded";
import { Facts, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { Certificate } from "./Certificate";
import { SingleSignOn } from "./SingleSignOn";
import { putWeb, type Web } from "./webSettings";

const ADDRESS_RESOURCE = "console-address";

export function WebTab(): ReactNode {
  const polled = usePoll<Web>("/v1/web", EVERY_MS.rarely);
  const address = usePoll<Resource>(path`/v1/resources/${ADDRESS_RESOURCE}`, EVERY_MS.rarely).data?.properties
    .address;
  return (
    <Loaded from={polled}>
      {(web) => (
        <>
          <Panel
            title="API and console"
            actions={
              <DialogAction
                verb="Change"
                on="web settings"
                dialog={(opened) => <WebDialog {...opened} web={web} saved={address ?? ""} />}
              />
            }
          >
            <Facts
              of={{
                "Network access": web.enabled ? "On" : "Off",
                "Cluster address": address ?? NOTHING,
                Port: web.port,
                "Session lifetime": `${web.session_s} s`,
              }}
            />
          </Panel>
          <Certificate web={web} />
          <SingleSignOn web={web} />
        </>
      )}
    </Loaded>
  );
}

function WebDialog({ web, saved, ...opened }: Opened & { web: Web; saved: string }): ReactNode {
  const [enabled, setEnabled] = useState(web.enabled);
  const [port, setPort] = useState(String(web.port));
  const [address, setAddress] = useState<string>();
  const [lifetime, setLifetime] = useState(`${web.session_s}s`);
  const typed = {
    enabled,
    port: Number(port),
    session_s: lifetime,
    address: address?.trim() === saved ? undefined : address?.trim(),
  };
  const spec = changedFields(useInitial(typed), typed);
  const disconnects =
    web.enabled && (spec.enabled === false || "port" in spec || Boolean(saved && spec.address));
  return (
    <Dialog {...opened} isDanger={disconnects} onConfirm={(title) => putWeb(title, spec)}>
      <Form>
        <CheckField
          label="Serve the API and the console on the network"
          value={enabled}
          onChange={setEnabled}
        />
        <TextField
          label="Cluster address"
          help="A free address with its prefix length, such as 10.0.0.100/24. The cluster keeps it on a healthy node."
          value={address ?? saved}
          onChange={setAddress}
        />
        <TextField label="Port" type="number" value={port} onChange={setPort} />
        <TextField
          label="Session lifetime"
          help="Up to 7 days, such as 8h."
          value={lifetime}
          onChange={setLifetime}
        />
      </Form>
      {disconnects && (
        <Alert
          variant="warning"
          isInline
          component="p"
          title="Browsers and API clients lose their connection"
        >
          <Prose
            text={
              enabled
                ? "Open the console at its new address and port afterwards."
                : "To turn it on again, use Cockpit or run `csvctl web enable` on a node."
            }
          />
        </Alert>
      )}
    </Dialog>
  );
}
