// An answer of the API, the wait for it, or the reason why there is none.
import { Alert, Spinner } from "@patternfly/react-core";
import { createContext, type ReactNode, useContext } from "react";
import type { Polled } from "../api/poll";
import { sentence } from "../format";
import { Prose } from "./Prose";

/** The top of the page shows this failure already, so its parts do not repeat it. */
export const ToldFailure = createContext<string | undefined>(undefined);

export function Trouble({ problem }: { problem: { detail: string; next: string } }) {
  return (
    <Alert role="alert" variant="danger" isInline component="p" title={sentence(problem.detail)}>
      <Prose text={problem.next} />
    </Alert>
  );
}

export function Loaded<T>({
  from: { data, failure },
  children,
}: {
  from: Polled<T>;
  children: (data: T) => ReactNode;
}) {
  const told = useContext(ToldFailure);
  return (
    <>
      {failure && failure.detail !== told && <Trouble problem={failure} />}
      {data !== undefined && failure?.status !== 404 && children(data)}
      {data === undefined && !failure && <Spinner size="lg" aria-label="Loading" />}
    </>
  );
}
