// Where a VM can be, in words.
import type { Site, SitePlace } from "../api/types";

interface Place {
  text: string;
  /** Selects the colour of `State`. */
  is: string;
}

/** Those that most need a person come first. */
export const PLACES: Record<SitePlace, Place> = {
  waiting: { text: "waiting after an outage", is: "error" },
  returning: { text: "failback unfinished", is: "warning" },
  sent: { text: "sent, not confirmed", is: "warning" },
  reclaimed: { text: "reclaimed by the other site", is: "warning" },
  abandoned: { text: "removed at the other site", is: "warning" },
  test: { text: "test copy", is: "pending" },
  guest: { text: "failed over to this site", is: "pending" },
  away: { text: "away", is: "away" },
  here: { text: "here, replicated", is: "online" },
};

export const RETURNABLE: SitePlace[] = ["guest", "returning"];
export const RECLAIMABLE: SitePlace[] = ["away", "sent", "returning", "reclaimed", "abandoned"];

export const urgency = (place: SitePlace): number => Object.keys(PLACES).indexOf(place);

export const namesAt = (site: Site, ...places: SitePlace[]): string[] =>
  site.vms.filter(({ place }) => places.includes(place)).map(({ vm }) => vm);
