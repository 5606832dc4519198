// A table that draws one page of its rows, so that a thousand of them cost no more than a few.
import { Checkbox, Pagination, TextInput } from "@patternfly/react-core";
import { Table, Tbody, Td, Th, Thead, Tr } from "@patternfly/react-table";
import { type ReactNode, useId, useState } from "react";
import { type SortKeys, useSorting } from "./sorting";

const ROWS_PER_PAGE = 25;

interface Props<T> {
  /** What the rows are, in the plural. */
  of: string;
  rows: T[];
  keyOf: (row: T) => string | number;
  columns: Record<string, (row: T) => ReactNode>;
  /** The texts in which the filter looks; without them there is no filter. */
  textsOf?: (row: T) => (string | null | undefined)[];
  /** Replaces the table while there are no rows. */
  empty?: ReactNode;
  /** The columns by which the user can sort. */
  sortBy?: SortKeys<T>;
  /** Makes the rows selectable. It gets the selected rows that match the filter, from all pages. */
  selectionActions?: (selected: T[]) => ReactNode;
}

export function List<T>({ of, rows, keyOf, columns, textsOf, empty, sortBy, selectionActions }: Props<T>) {
  const id = useId();
  const sorting = useSorting(sortBy);
  const [selectedKeys, setSelectedKeys] = useState<ReadonlySet<string | number>>(new Set());
  const [filter, setFilter] = useState("");
  const [wantedPage, setPage] = useState(1);
  const words = filter.toLowerCase().split(" ").filter(Boolean);
  const found = sorting
    .sorted(rows)
    .filter((row) => words.every((word) => textsOf?.(row).join(" ").toLowerCase().includes(word)));
  const pages = Math.max(1, Math.ceil(found.length / ROWS_PER_PAGE));
  const page = Math.min(wantedPage, pages);
  const selected = found.filter((row) => selectedKeys.has(keyOf(row)));
  function select(changed: T[], isSelected: boolean): void {
    const keys = new Set(selectedKeys);
    changed.forEach((row) => (isSelected ? keys.add(keyOf(row)) : keys.delete(keyOf(row))));
    setSelectedKeys(keys);
  }
  if (rows.length === 0 && empty) return empty;

  return (
    <>
      {(textsOf || pages > 1) && (
        <div className="row spread">
          <div className="filter">
            {textsOf && (
              <TextInput
                type="search"
                aria-label={`Filter ${of}`}
                placeholder="Filter"
                value={filter}
                onChange={(_, text) => {
                  setFilter(text);
                  setPage(1);
                }}
              />
            )}
          </div>
          {pages > 1 && (
            <Pagination
              isCompact
              isStatic
              variant="bottom"
              itemCount={found.length}
              page={page}
              perPage={ROWS_PER_PAGE}
              perPageOptions={[]}
              onSetPage={(_, to) => setPage(to)}
              titles={{ paginationAriaLabel: `Pages of ${of}` }}
            />
          )}
          {pages > 1 && (
            <span role="status" className="subtle">
              Page {page} of {pages}, {found.length} {of}
            </span>
          )}
        </div>
      )}
      {selectionActions && found.length > 0 && (
        <div className="row">
          <Checkbox
            id={id}
            label={`Select all ${found.length}`}
            isChecked={selected.length === found.length || (selected.length > 0 ? null : false)}
            onChange={() => select(found, selected.length < found.length)}
          />
          {selected.length > 0 && selectionActions(selected)}
        </div>
      )}
      {found.length === 0 ? (
        <p role="status" className="subtle">
          No {of}
          {filter && " match the filter"}.
        </p>
      ) : (
        <Table role="table" aria-label={of} variant="compact">
          <Thead>
            <Tr>
              {selectionActions && <Th screenReaderText="Selected" />}
              {Object.keys(columns).map((title, index) => (
                <Th key={title} modifier="nowrap" sort={sorting.header(title, index)}>
                  {title}
                </Th>
              ))}
            </Tr>
          </Thead>
          <Tbody>
            {found.slice((page - 1) * ROWS_PER_PAGE, page * ROWS_PER_PAGE).map((row) => (
              <Tr key={keyOf(row)}>
                {selectionActions && (
                  <Td dataLabel="Selected">
                    <Checkbox
                      id={`${id}-${keyOf(row)}`}
                      aria-label={`Select ${keyOf(row)}`}
                      isChecked={selectedKeys.has(keyOf(row))}
                      onChange={(_, isSelected) => select([row], isSelected)}
                    />
                  </Td>
                )}
                {Object.entries(columns).map(([title, cell]) => (
                  <Td key={title} dataLabel={title}>
                    <div>{cell(row)}</div>
                  </Td>
                ))}
              </Tr>
            ))}
          </Tbody>
        </Table>
      )}
    </>
  );
}
