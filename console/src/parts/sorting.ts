// The order of a table's rows, which the user chooses in its header.
import type { ThProps } from "@patternfly/react-table";
import { useState } from "react";

type Key = string | number | null | undefined;

/** The value that each sortable column compares, by the column's title. */
export type SortKeys<T> = Record<string, (row: T) => Key>;

interface Sorting<T> {
  sorted: (rows: T[]) => T[];
  header: (title: string, index: number) => ThProps["sort"];
}

/** Puts vm2 before vm10. */
const COLLATOR = new Intl.Collator(undefined, { numeric: true });

const compare = (a: Key, b: Key): number =>
  typeof a === "number" && typeof b === "number" ? a - b : COLLATOR.compare(String(a ?? ""), String(b ?? ""));

/** Rows keep their given order until a column is chosen. */
export function useSorting<T>(keys: SortKeys<T> = {}): Sorting<T> {
  const [order, setOrder] = useState<{ title: string; index: number; direction: "asc" | "desc" }>();
  const key = order && keys[order.title];
  const sign = order?.direction === "desc" ? -1 : 1;
  return {
    sorted: (rows) => (key ? [...rows].sort((a, b) => sign * compare(key(a), key(b))) : rows),
    header: (title, index) =>
      keys[title] && {
        columnIndex: index,
        sortBy: order ?? {},
        onSort: (_event, _index, direction) => setOrder({ title, index, direction }),
      },
  };
}
