// Names of snapshots, schedules and their VMs.

/** The API enforces this rule. */
export const NAME_HELP = "Letters, digits and - _ . + @";

/** The VM of a snapshot or backup. Its name may have changed since, or have passed to another VM. */
export const vmTitle = (then: string, now?: string | null): string =>
  now === then ? now : now ? `${now} (was ${then})` : `${then} (not in this cluster)`;
