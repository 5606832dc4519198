// A table that draws one page of its rows, so that a thousand of them cost no more than a few.
import { Pagination, TextInput } from "@patternfly/react-core";
import { Table, Tbody, Td, Th, Thead, Tr } from "@patternfly/react-table";
import { type ReactNode, useState } from "react";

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
}

export function List<T>({ of, rows, keyOf, columns, textsOf, empty }: Props<T>) {
  const [filter, setFilter] = useState("");
  const [wantedPage, setPage] = useState(1);
  const words = filter.toLowerCase().split(" ").filter(Boolean);
  const found = rows.filter((row) =>
    words.every((word) => textsOf?.(row).join(" ").toLowerCase().includes(word)),
  );
  const pages = Math.max(1, Math.ceil(found.length / ROWS_PER_PAGE));
  const page = Math.min(wantedPage, pages);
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
      {found.length === 0 ? (
        <p role="status" className="subtle">
          No {of}
          {filter && " match the filter"}.
        </p>
      ) : (
        <Table role="table" aria-label={of} variant="compact">
          <Thead>
            <Tr>
              {Object.keys(columns).map((title) => (
                <Th key={title} modifier="nowrap">
                  {title}
                </Th>
              ))}
            </Tr>
          </Thead>
          <Tbody>
            {found.slice((page - 1) * ROWS_PER_PAGE, page * ROWS_PER_PAGE).map((row) => (
              <Tr key={keyOf(row)}>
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
