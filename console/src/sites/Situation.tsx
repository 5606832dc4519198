// What is in effect at this site, such as a test or a failover, each with the action that ends it.
import { Alert, type AlertProps } from "@patternfly/react-core";
import type { ReactNode } from "react";
import type { Site, SitePlace } from "../api/types";
import { countedVms, someOf } from "../vms/names";
import { FailbackAction } from "./Failback";
import { namesAt, urgency } from "./places";
import { ReclaimAction } from "./Reclaim";
import { RemoveTest, StartWaiting } from "./SiteActions";

interface Notice {
  variant: AlertProps["variant"];
  title: (count: string, sites: string) => string;
  text: string;
  action?: (site: Site, vms: string[]) => ReactNode;
}

const NOTICES: Record<Exclude<SitePlace, "here">, Notice> = {
  waiting: {
    variant: "danger",
    title: (count, sites) => `${count} not started after an outage: no response from ${sites}`,
    text: "They may have failed over meanwhile. Restore the SSH connection, and they start automatically if they have not.",
    action: (_, vms) => <StartWaiting vms={vms} />,
  },
  returning: {
    variant: "warning",
    title: (count, sites) => `The failback of ${count} to ${sites} has not ended`,
    text: "They are stopped here. Unless the failback is still running, repeat it.",
    action: (site, vms) => <FailbackAction site={site} vms={vms} on="the unfinished VMs" />,
  },
  sent: {
    variant: "warning",
    title: (count, sites) => `${count} sent to ${sites}, which has not confirmed the failover`,
    text: "They are stopped here. Unless the failover is still running, repeat it at that site.",
  },
  reclaimed: {
    variant: "warning",
    title: (count, sites) => `${count} reclaimed by ${sites}`,
    text: "That site uses its own disks again. Remove the copies here when you no longer need their data.",
  },
  abandoned: {
    variant: "warning",
    title: (count, sites) => `${count} removed at ${sites} after a failover`,
    text: "Remove the old copies here, or reclaim them to use them again.",
    action: (site) => <ReclaimAction site={site} vms={[]} on="removed VMs" />,
  },
  test: {
    variant: "info",
    title: (count) => `A test is in effect, with ${count}`,
    text: "The originals and their replication are not affected. To keep a copy, rename it.",
    action: (_, vms) => <RemoveTest vms={vms} />,
  },
  guest: {
    variant: "info",
    title: (count, sites) => `A failover is in effect: this site has ${count} from ${sites}`,
    text: "Fail back when their first site is ready.",
    action: (site, vms) => <FailbackAction site={site} vms={vms} on="to the first site" />,
  },
  away: {
    variant: "info",
    title: (count, sites) => `A failover is in effect: ${sites} has ${count} from this site`,
    text: "To return them with their changes, fail back at that site. Reclaim them only if its copies are lost or unwanted.",
    action: (site) => <ReclaimAction site={site} vms={[]} on="VMs from the other site" />,
  },
};

export function Situation({ site }: { site: Site }): ReactNode {
  const places = [...new Set(site.vms.map(({ place }) => place))].filter((place) => place !== "here");
  return places
    .sort((a, b) => urgency(a) - urgency(b))
    .map((place) => {
      const [{ variant, title, text, action }, vms] = [NOTICES[place], namesAt(site, place)];
      const sites = new Set(site.vms.flatMap((vm) => (vm.place === place && vm.site) || []));
      return (
        <Alert
          key={place}
          variant={variant}
          isInline
          component="p"
          title={title(countedVms(vms.length), [...sites].join(", ") || "the other site")}
          actionLinks={action?.(site, vms)}
        >
          <p>{someOf(vms)}</p>
          <p>{text}</p>
        </Alert>
      );
    });
}
