// How many copies of a series are kept.
import type { ReactNode } from "react";
import type { Schemas } from "../api/types";
import { wholeNumber } from "../forms/numbers";
import { binder, TextField } from "../parts/Fields";

const LABELS = {
  keep: "Newest",
  keep_hourly: "Hourly",
  keep_daily: "Daily",
  keep_weekly: "Weekly",
  keep_monthly: "Monthly",
  keep_yearly: "Yearly",
};
type Key = keyof typeof LABELS;
const KEYS = Object.keys(LABELS) as Key[];

export type Counts = Partial<Record<Key, number | null>>;
export type CountTexts = Partial<Record<Key, string>>;

export const textsOfCounts = (counts?: Counts | null): CountTexts =>
  Object.fromEntries(KEYS.map((key) => [key, counts?.[key] ? String(counts[key]) : ""]));

/** Undefined if every field is empty. */
export function countsOf(texts: CountTexts): Schemas["Retention"] | undefined {
  const given = KEYS.filter((key) => texts[key]?.trim());
  const counts = given.map((key) => [key, wholeNumber(LABELS[key], texts[key] ?? "")]);
  return given.length ? (Object.fromEntries(counts) as Schemas["Retention"]) : undefined;
}

export function describeCounts(counts: Counts): string {
  const periods = KEYS.filter((key) => key !== "keep" && counts[key]);
  return [
    Math.max(counts.keep ?? 0, 1),
    ...periods.map((key) => `${counts[key]} ${LABELS[key].toLowerCase()}`),
  ].join(", ");
}

/** `of` ends each label, as in "Daily backups to keep". */
export function CountFields({
  of = "",
  without,
  value,
  onChange,
}: {
  of?: string;
  without?: Key;
  value: CountTexts;
  onChange: (texts: CountTexts) => void;
}): ReactNode {
  const bind = binder(value, onChange);
  return KEYS.filter((key) => key !== without).map((key) => (
    <TextField key={key} label={`${LABELS[key]} ${of}`.trim()} {...bind(key, "")} />
  ));
}
