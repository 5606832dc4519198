// Who votes, and how many voters can fail.
import { Form, FormGroup } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Node, Schemas } from "../api/types";
import { NOTHING } from "../format";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { CheckField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Facts, Panel } from "../parts/Page";
import { State, StateOf } from "../parts/State";
import { Witness } from "./Witness";

type Status = Schemas["QuorumStatus"];

export function QuorumTab(): ReactNode {
  const status = usePoll<Schemas["ClusterStatus"]>("/v1/status", EVERY_MS.list);
  const nodes = usePoll<Node[]>("/v1/nodes", EVERY_MS.list);
  return (
    <Loaded from={status}>
      {({ quorum }) => (
        <>
          <Loaded from={nodes}>{(rows) => <Votes quorum={quorum} nodes={rows} />}</Loaded>
          <Witness quorum={quorum} />
        </>
      )}
    </Loaded>
  );
}

function Votes({ quorum, nodes }: { quorum: Status; nodes: Node[] }): ReactNode {
  return (
    <Panel
      title="Votes"
      actions={
        <DialogAction
          verb="Change"
          on="votes"
          needs="administer"
          dialog={(opened) => <VotesDialog {...opened} quorum={quorum} nodes={nodes} />}
        />
      }
    >
      <Facts
        of={{
          Voters: quorum.voters.join(", "),
          Responding: quorum.live.join(", ") || NOTHING,
          "Voters that can fail": quorum.tolerates ?? <State is="error" text="no quorum" />,
          "Dynamic quorum": quorum.dynamic ? "On" : "Off",
        }}
      />
      <List
        of="votes"
        rows={nodes}
        keyOf={({ name }) => name}
        columns={{
          Node: ({ name }) => name,
          State: (node) => <StateOf it={node} />,
          Eligible: ({ may_vote }) => (may_vote ? "Yes" : "No"),
          "Votes now": ({ name }) => (quorum.voters.includes(name) ? "Yes" : "No"),
        }}
      />
    </Panel>
  );
}

function VotesDialog({ quorum, nodes, ...opened }: Opened & { quorum: Status; nodes: Node[] }): ReactNode {
  const [dynamic, setDynamic] = useState<boolean>();
  const [votes, setVotes] = useState<Record<string, boolean>>({});
  const spec: Schemas["QuorumSpec"] = { dynamic, votes };
  return (
    <Dialog {...opened} onConfirm={(title) => submit(title, "PUT", "/v1/quorum", spec)}>
      <Form>
        <CheckField
          label="Dynamic quorum"
          help="Adjust the votes automatically to the nodes that are up."
          value={dynamic ?? quorum.dynamic}
          onChange={setDynamic}
        />
        <FormGroup label="Nodes that may vote" role="group" isStack>
          {nodes.map(({ name, may_vote }) => (
            <CheckField
              key={name}
              label={name}
              value={votes[name] ?? may_vote}
              onChange={(may) => setVotes({ ...votes, [name]: may })}
            />
          ))}
        </FormGroup>
      </Form>
    </Dialog>
  );
}
