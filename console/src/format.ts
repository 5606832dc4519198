// Numbers, times and messages as people read them.

const NUMBER = new Intl.NumberFormat(undefined, { maximumSignificantDigits: 3 });
const DATE_TIME = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

export const NOTHING = "–";
export const number = (value: number) => NUMBER.format(value);
export const dateTime = (unixMs?: number | null) => (unixMs ? DATE_TIME.format(unixMs) : NOTHING);
export const mebibytes = (count?: number | null) => (count == null ? NOTHING : bytes(count * 2 ** 20));

export function bytes(count: number) {
  const power = Math.floor(Math.log2(Math.max(count, 1)) / 10);
  return `${number(count / 1024 ** power)} ${UNITS[power]}`;
}

export const capitalized = (text: string) => text.replace(/^./, (first) => first.toUpperCase());

/** Messages of the API begin in lower case, and often with a name, whose case must stay. `a` is often a name. */
export const sentence = (text: string) =>
  text.replace(/^(the|there|this|it|its|no|nobody|somebody|only|too) /, capitalized);
