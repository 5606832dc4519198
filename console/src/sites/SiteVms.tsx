// Where each VM of site recovery is, and the action that fits it.
import type { ReactNode } from "react";
import { path } from "../api/client";
import type { Site, SiteVm } from "../api/types";
import { NOTHING } from "../format";
import { List } from "../parts/List";
import { Panel } from "../parts/Page";
import { State } from "../parts/State";
import { FailbackAction } from "./Failback";
import { PLACES, urgency } from "./places";
import { ReclaimAction } from "./Reclaim";
import { RemoveCopyAction } from "./SiteActions";

export function SiteVms({ site }: { site: Site }): ReactNode {
  if (site.vms.length === 0) return null;
  return (
    <Panel title="Where the VMs are">
      <List
        of="VMs of this site"
        rows={[...site.vms].sort((a, b) => urgency(a.place) - urgency(b.place))}
        keyOf={({ vm }) => vm}
        textsOf={(of) => [of.vm, PLACES[of.place].text, of.site]}
        sortBy={{ VM: ({ vm }) => vm, Place: ({ place }) => urgency(place) }}
        columns={{
          VM: ({ vm }) => <a href={path`#/vms/${vm}`}>{vm}</a>,
          Place: ({ place }) => <State {...PLACES[place]} />,
          "Other site": (of) => of.site ?? NOTHING,
          Action: (of) => actionFor(site, of),
        }}
      />
    </Panel>
  );
}

function actionFor(site: Site, of: SiteVm): ReactNode {
  switch (of.place) {
    case "guest":
    case "returning":
      return <FailbackAction site={site} vms={[of.vm]} on={of.vm} />;
    case "away":
    case "sent":
      return <ReclaimAction site={site} vms={[of.vm]} on={of.vm} />;
    case "reclaimed":
    case "abandoned":
      return <RemoveCopyAction copy={of} />;
    // The API starts all waiting VMs and removes all tests at once, so `Situation` has those buttons.
    case "waiting":
    case "test":
    case "here":
      return NOTHING;
  }
}
