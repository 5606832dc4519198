// All nodes, with pause, drain and resume. A drain first shows what it would move.
import { Button } from "@patternfly/react-core";
import { useState } from "react";
import { path } from "../api/client";
import { order } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Node, NodeSpec, PlannedMove } from "../api/types";
import { mebibytes, NOTHING } from "../format";
import { Dialog } from "../parts/Dialog";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Action, Page, Panel } from "../parts/Page";
import { State, StateOf } from "../parts/State";

const NAMED_TARGETS_MAX = 3;

const put = (verb: string, name: string, spec: NodeSpec) =>
  order(`${verb} ${name}`, "PUT", path`/v1/nodes/${name}`, spec);

export function Nodes() {
  const nodes = usePoll<Node[]>("/v1/nodes", EVERY_MS.list);
  return (
    <Page
      title="Nodes"
      actions={
        <Button component="a" href="#/join-node">
          Join a node
        </Button>
      }
    >
      <Panel>
        <Loaded from={nodes}>
          {(rows) => (
            <List
              of="nodes"
              rows={rows}
              keyOf={({ name }) => name}
              textsOf={(node) => [node.name, node.state, node.address, ...node.volumes]}
              columns={{
                Name: ({ name, address }) => (
                  <>
                    {name}
                    <p className="subtle">{address}</p>
                  </>
                ),
                State: (node) => <StateOf it={node} />,
                Coordinates: ({ volumes }) => volumes.join(", ") || NOTHING,
                Groups: ({ groups }) => groups,
                CPU: ({ cpu_percent }) => (cpu_percent == null ? NOTHING : `${cpu_percent} %`),
                "Memory used": ({ memory_used_mib }) => mebibytes(memory_used_mib),
                Version: ({ version }) => version,
                Actions: (node) => <Actions {...node} />,
              }}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}

function Actions({ name, state }: Node) {
  const [isAsked, ask] = useState(false);
  return (
    <div className="row">
      {["up", "paused"].includes(state) && <Action verb="Drain" on={name} onClick={() => ask(true)} />}
      {state === "up" ? (
        <Action verb="Pause" on={name} onClick={() => put("Pause", name, { state: "paused" })} />
      ) : (
        ["paused", "draining"].includes(state) && (
          <Action verb="Resume" on={name} onClick={() => put("Resume", name, { state: "active" })} />
        )
      )}
      {isAsked && <DrainDialog name={name} onClose={() => ask(false)} />}
    </div>
  );
}

function DrainDialog({ name, onClose }: { name: string; onClose: () => void }) {
  const plan = usePoll<PlannedMove[]>(path`/v1/nodes/${name}/drain-plan`, EVERY_MS.rarely);
  return (
    <Dialog
      verb="Drain"
      on={name}
      onClose={onClose}
      onConfirm={() => put("Drain", name, { state: "drained" })}
    >
      <p>{name} hands over its volumes and groups, and gets no new ones until resumed. Current plan:</p>
      <Loaded from={plan}>
        {(rows) => (
          <List
            of="moves"
            rows={[...rows].sort((a, b) => a.to.length - b.to.length)}
            keyOf={(move) => `${move.kind} ${move.name}`}
            columns={{
              Name: (move) => `${move.kind} ${move.name}`,
              To: ({ to }) =>
                to.length > NAMED_TARGETS_MAX
                  ? `one of ${to.length} nodes`
                  : to.join(" or ") || <State is="error" text="no eligible node" />,
              Method: ({ note }) => note,
            }}
          />
        )}
      </Loaded>
    </Dialog>
  );
}
