// The rule for the names of snapshots and schedules. The API enforces it.

export const NAME_HELP = "Letters, digits and - _ . + @";
