// Is everything all right, and if not, what comes first?
import { Alert, Button } from "@patternfly/react-core";
import { useState } from "react";
import { path } from "../api/client";
import type { Polled } from "../api/poll";
import type { AlertKind, Cluster, Quorum, Tally } from "../api/types";
import { sentence } from "../format";
import { EventList } from "../parts/EventList";
import { Loaded } from "../parts/Loaded";
import { Page, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { VolumeList } from "../parts/VolumeList";
import { SITE_RECOVERY } from "../vms/away";
import { currentName, useVolumeTitle } from "../volumes/names";

const ALERTS_AT_FIRST = 5;
const SECTION_OF: Partial<Record<AlertKind, string>> = {
  "volume-down": "volumes",
  "volume-damaged": "volumes",
  "volume-stalled": "volumes",
  "volume-filling": "volumes",
  redirected: "volumes",
  "volume-maintenance": "volumes",
  "vm-paused": "vms",
  "vm-frozen": "vms",
  "vm-hung": "vms",
  "node-down": "nodes",
  "group-failed": "groups",
  "vm-restarted": "vms",
  "image-deleted": "vms",
  "disk-not-shared": "vms",
  "cd-missing": "vms",
  "vm-storage-offline": "vms",
  "vm-emulated": "nodes",
  "copy-not-frozen": "schedules",
  "snapshot-failed": "schedules",
  "replication-lagging": "schedules",
  "backup-missed": "schedules",
  "copy-damaged": "schedules",
  "node-quarantined": "nodes",
  "no-failover-capacity": "nodes",
  "system-disk-filling": "nodes",
};
const ABOUT_SITES: AlertKind[] = ["vm-failed-over", "site-unanswered"];

export function Overview({ cluster }: { cluster: Polled<Cluster> }) {
  return (
    <Page title="Overview">
      <Loaded from={cluster}>
        {({ alerts, nodes, volumes, vms, quorum }) => (
          <>
            {alerts.length > 0 && <Alerts alerts={alerts} />}
            {alerts.length === 0 && !cluster.failure && (
              <Alert variant="success" isInline component="h2" title="The cluster is healthy" />
            )}
            <div className="tiles">
              <Count of={nodes} href="#/nodes" text="nodes up" />
              <Count of={volumes} href="#/volumes" text="volumes online" />
              <Count of={vms} href="#/vms" text="virtual machines running" />
              <Votes quorum={quorum} />
            </div>
          </>
        )}
      </Loaded>
      <Panel title="Volumes">
        <VolumeList />
      </Panel>
      <Panel title="Latest events">
        <EventList limit={5} audit="false" />
      </Panel>
    </Page>
  );
}

function Alerts({ alerts }: Pick<Cluster, "alerts">) {
  const [showsAll, showAll] = useState(false);
  const nameOf = useVolumeTitle(currentName);
  return (
    <section className="stack tight" aria-label="Alerts, most urgent first" aria-live="polite">
      {alerts
        .slice(0, showsAll ? undefined : ALERTS_AT_FIRST)
        .map(({ kind, subject, severity, text, next }) => (
          <Alert
            key={`${kind} ${subject}`}
            variant={severity === "error" ? "danger" : severity}
            isInline
            component="h2"
            title={sentence(text)}
          >
            <div className="row spread">
              <Prose text={next} />
              {ABOUT_SITES.includes(kind) && <a href={SITE_RECOVERY}>Show site recovery</a>}
              {SECTION_OF[kind] && (
                <a href={path`#/${SECTION_OF[kind]}/${subject}`}>
                  Show {SECTION_OF[kind] === "volumes" ? nameOf(subject) : subject}
                </a>
              )}
            </div>
          </Alert>
        ))}
      {alerts.length > ALERTS_AT_FIRST && (
        <Button variant="link" onClick={() => showAll(!showsAll)}>
          {showsAll ? "Show fewer" : `Show all ${alerts.length} alerts`}
        </Button>
      )}
    </section>
  );
}

function Count({ of, href, text }: { of: Tally; href: string; text: string }) {
  return (
    <Panel>
      <div>
        <p className="figure">
          {of.working} of {of.all}
        </p>
        <a href={href}>{text}</a>
      </div>
    </Panel>
  );
}

function Votes({ quorum: { live, voters, tolerates, witness } }: { quorum: Quorum }) {
  return (
    <Panel>
      <div>
        <p className="figure">
          {live.length} of {voters.length}
        </p>
        voters respond; {tolerates == null ? "no quorum" : `${tolerates || "none"} may fail`}{" "}
        <span className="subtle">(witness: {witness})</span>
      </div>
    </Panel>
  );
}
