// A VM that another site has. Its copy here is neither started nor edited.
import type { Vm } from "../api/types";

export const SITE_RECOVERY = "#/snapshots/site-recovery";

/** The reason for an action's `unavailable`. */
export const whileAway = ({ name, away_at }: Vm): string | false =>
  away_at != null && `${name} is at the site ${away_at}. Change it there.`;
