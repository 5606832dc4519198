// Numbers that the API does not accept as text.
import { Failure } from "../api/client";

/** An empty field is 0. Other text is refused here, because JSON turns NaN into null, which changes nothing. */
export function wholeNumber(label: string, text: string): number {
  if (/^\d*$/.test(text.trim())) return Number(text);
  throw new Failure(400, `${label} takes a whole number, not "${text}"`, "Enter digits only.");
}
