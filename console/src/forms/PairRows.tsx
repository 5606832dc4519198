// A form field that maps names to other names.
import { TextInput } from "@patternfly/react-core";
import { Fragment, type ReactNode } from "react";
import { Failure } from "../api/client";
import type { FieldProps } from "../parts/Fields";
import { Rows } from "./Rows";

export type Pair = [from: string, to: string];

interface Props extends FieldProps<Pair[]> {
  /** What one row is, in lower case. */
  item: string;
  /** What the two sides are. */
  sides: Pair;
}

export function PairRows({ sides, ...list }: Props): ReactNode {
  return (
    <Rows<Pair> {...list} next={["", ""]}>
      {([from, to], label, onChange) =>
        sides.map((side, index) => (
          <Fragment key={side}>
            {index > 0 && <span aria-hidden>to</span>}
            <TextInput
              aria-label={`${side}, ${label}`}
              placeholder={side}
              autoComplete="off"
              spellCheck={false}
              value={index ? to : from}
              onChange={(_, text) => onChange(index ? [from, text] : [text, to])}
            />
          </Fragment>
        ))
      }
    </Rows>
  );
}

/** Omits empty rows. Throws a `Failure` for a row that is incomplete, or that would replace another. */
export function mapOf(pairs: Pair[]): Record<string, string> {
  const map = new Map<string, string>();
  for (const pair of pairs) {
    const [from, to] = [pair[0].trim(), pair[1].trim()];
    if (!from && !to) continue;
    if (!from || !to)
      throw new Failure(
        400,
        `the row with "${from || to}" is incomplete`,
        "Fill in both fields, or remove it.",
      );
    if (map.has(from)) throw new Failure(400, `"${from}" is mapped twice`, "Remove one of its rows.");
    map.set(from, to);
  }
  return Object.fromEntries(map);
}
