// The other sites, and what this one does after an outage if they are silent.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import type { Schemas, Site } from "../api/types";
import { ConfirmAction, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { CheckField } from "../parts/Fields";
import { List } from "../parts/List";
import { Panel } from "../parts/Page";
import { State } from "../parts/State";
import { FailbackAction } from "./Failback";

export function Peers({ site }: { site: Site }): ReactNode {
  const edit = (
    <DialogAction
      verb="Edit"
      on="the start after an outage"
      needs="administer"
      dialog={(opened) => <EditStart {...opened} site={site} />}
    />
  );
  return (
    <Panel title="Other sites">
      <List
        of="other sites"
        rows={site.peers}
        keyOf={({ name, is_destination }) => `${is_destination} ${name}`}
        empty={
          <p className="subtle">
            None yet. A <a href="#/schedules">schedule</a> that replicates VMs to another cluster pairs the
            two.
          </p>
        }
        columns={{
          Site: ({ name }) => name,
          Replication: ({ is_destination }) => (is_destination ? "From here to it" : "From it to here"),
          State: ({ responds }) => (
            <State is={responds ? "up" : "down"} text={responds ? "responds" : "does not respond"} />
          ),
          Action: ({ name, is_destination }) =>
            is_destination ? (
              <Forget host={name} />
            ) : (
              <FailbackAction site={site} vms={[]} verb="Move VMs" on={`to ${name}`} />
            ),
        }}
      />
      <div className="row">
        <p>
          After an outage, the VMs that this site replicates{" "}
          {site.start_unanswered
            ? "start even if the other site does not respond."
            : "wait until the other site responds."}
        </p>
        {edit}
      </div>
    </Panel>
  );
}

function Forget({ host }: { host: string }): ReactNode {
  return (
    <ConfirmAction
      verb="Forget"
      on={host}
      needs="administer"
      isDanger
      onConfirm={(title) => submit(title, "DELETE", path`/v1/site-peers/${host}`)}
    >
      This cluster stops reporting to {host}, and no longer waits for it after an outage. Its replicas stay
      there, and a VM that is started from them can then run at both sites. Remove or redirect the schedules
      that replicate to it first.
    </ConfirmAction>
  );
}

function EditStart({ site, ...opened }: Opened & { site: Site }): ReactNode {
  const [starts, setStarts] = useState(site.start_unanswered);
  const body: Schemas["SiteSettings"] = { start_unanswered: starts };
  return (
    <Dialog {...opened} verb="Save" onConfirm={(title) => submit(title, "PATCH", "/v1/site", body)}>
      <Form>
        <CheckField
          label="Start replicated VMs if the other site does not respond within a minute"
          help="VMs that have failed over meanwhile then run at both sites, until the connection returns."
          value={starts}
          onChange={setStarts}
        />
      </Form>
    </Dialog>
  );
}
