// The failures, warnings and notes of a request, in that order.
import type { ReactNode } from "react";
import type { Findings } from "../api/results";
import { sentence } from "../format";
import { Prose } from "./Prose";

const LINES_SHOWN = 5;

export function FindingList({ of: { failures, next, warnings, notes } }: { of: Findings }): ReactNode {
  const isUrgent = failures.length + warnings.length > 0;
  return (
    <>
      <Lines lines={failures.map(sentence)} kind="failures" />
      {next && <Prose text={next} />}
      <Lines lines={warnings.map((warning) => `Warning: ${warning}`)} kind="warnings" />
      <Lines lines={notes.map(sentence)} kind="notes" isSubtle={isUrgent} />
    </>
  );
}

/** A batch has lines for each of hundreds of VMs, which must not push the next kind out of sight. */
function Lines({ lines, kind, isSubtle }: { lines: string[]; kind: string; isSubtle?: boolean }): ReactNode {
  const all = lines.map((line, index) => <Prose key={index} text={line} isSubtle={isSubtle} />);
  if (all.length <= LINES_SHOWN + 1) return all;
  return (
    <>
      {all.slice(0, LINES_SHOWN)}
      <details>
        <summary>
          {all.length - LINES_SHOWN} more {kind}
        </summary>
        {all.slice(LINES_SHOWN)}
      </details>
    </>
  );
}
