// This site's part in site recovery: what is in effect, where the VMs are, and what a failover would do.
import type { ReactNode } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Site } from "../api/types";
import { Loaded } from "../parts/Loaded";
import { FailoverPlan } from "./FailoverPlan";
import { Peers } from "./Peers";
import { SiteMap } from "./SiteMap";
import { SiteVms } from "./SiteVms";
import { Situation } from "./Situation";

export function SiteRecovery(): ReactNode {
  const polled = usePoll<Site>("/v1/site", EVERY_MS.list);
  return (
    <>
      <Loaded from={polled}>
        {(site) => (
          <>
            <Situation site={site} />
            <Peers site={site} />
            <SiteVms site={site} />
          </>
        )}
      </Loaded>
      <FailoverPlan site={polled.data} />
      <SiteMap />
    </>
  );
}
