// The cluster's log and the audit trail. The node filters them, so a filter reaches the oldest events too.
import { Form, FormGroup, TextInput } from "@patternfly/react-core";
import { useState } from "react";
import { Choice } from "../parts/Dialog";
import { EventList } from "../parts/EventList";
import { Page, Panel } from "../parts/Page";

const EVENTS_MAX = 500;

export function Events() {
  const [text, setText] = useState("");
  const [severity, setSeverity] = useState("");
  const [audit, setAudit] = useState("");
  return (
    <Page title="Events">
      <Panel>
        <Form className="tiles" role="search" onSubmit={(event) => event.preventDefault()}>
          <FormGroup label="Containing" fieldId="text">
            <TextInput
              id="text"
              type="search"
              placeholder="Name or any text"
              value={text}
              onChange={(_, to) => setText(to)}
            />
          </FormGroup>
          <Choice
            label="Severity"
            value={severity}
            onChange={setSeverity}
            options={{ "": "All", warning: "Warnings and errors", error: "Errors" }}
          />
          <Choice
            label="Source"
            value={audit}
            onChange={setAudit}
            options={{ "": "All", false: "The cluster", true: "The audit trail" }}
          />
        </Form>
        <EventList limit={EVENTS_MAX} text={text} severity={severity} audit={audit} />
        <p className="subtle">At most the newest {EVENTS_MAX} that match are listed.</p>
      </Panel>
    </Page>
  );
}
