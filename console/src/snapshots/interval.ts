// The interval of a schedule, in the form that the API also reads.

const UNITS_S = { d: 86_400, h: 3_600, min: 60 };

export function interval(seconds: number | string): string {
  if (typeof seconds === "string") return seconds;
  const [unit, size] = Object.entries(UNITS_S).find(([, size]) => seconds % size === 0) ?? ["s", 1];
  return `${seconds / size}${unit}`;
}
