// The report of the last validation, the worst first.
import { order } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Validation } from "../api/types";
import { dateTime } from "../format";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Page, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { RoleButton } from "../parts/Role";
import { State } from "../parts/State";

const OUTCOMES = ["failed", "warning", "skipped", "passed"];

export function ValidationPage() {
  const polled = usePoll<Validation>("/v1/validation", EVERY_MS.rarely);
  return (
    <Page
      title="Validation"
      actions={
        <RoleButton needs="operate" onClick={() => order("Validate", "POST", "/v1/validation")}>
          Validate now
        </RoleButton>
      }
    >
      <Panel>
        <Loaded from={polled}>
          {(report) =>
            report.at_unix_ms ? (
              <Report {...report} />
            ) : (
              <p>
                This node has no report yet. A validation compares the nodes and tests their networks and
                LUNs.
              </p>
            )
          }
        </Loaded>
      </Panel>
    </Page>
  );
}

function Report({ at_unix_ms, checks }: Validation) {
  const rows = [...checks].sort((a, b) => OUTCOMES.indexOf(a.outcome) - OUTCOMES.indexOf(b.outcome));
  const count = (outcome: string) => checks.filter((check) => check.outcome === outcome).length;
  return (
    <>
      <div className="row">
        Report of {dateTime(at_unix_ms)}
        {OUTCOMES.filter(count).map((outcome) => (
          <State key={outcome} is={outcome} text={`${outcome}: ${count(outcome)}`} />
        ))}
      </div>
      <List
        of="checks"
        rows={rows}
        keyOf={(check) => checks.indexOf(check)}
        textsOf={(check) => Object.values(check)}
        columns={{
          Outcome: ({ outcome }) => <State is={outcome} />,
          Area: ({ area }) => area,
          Check: ({ name }) => name,
          Finding: ({ text, next }) => (
            <>
              <Prose text={text} />
              {next && <Prose isSubtle text={next} />}
            </>
          ),
        }}
      />
    </>
  );
}
