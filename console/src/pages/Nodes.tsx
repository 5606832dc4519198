// All nodes, with their actions. A drain first shows what it would move.
import { useState } from "react";
import { type Failure, path } from "../api/client";
import { order, submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Node, NodeSpec, PlannedMove } from "../api/types";
import { BalanceDialog } from "../cluster/BalanceDialog";
import { mebibytes, NOTHING } from "../format";
import { ConfirmAction, Dialog, DialogAction } from "../parts/Dialog";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Action, Page, Panel } from "../parts/Page";
import { RoleButton } from "../parts/Role";
import { State, StateOf } from "../parts/State";

const NAMED_TARGETS_MAX = 3;

const put = (verb: string, name: string, spec: NodeSpec) =>
  order(`${verb} ${name}`, "PUT", path`/v1/nodes/${name}`, spec);

/** A drain can take the console's address away before its reply is sent. Repeating it is harmless. */
function drain(name: string) {
  const send = () =>
    submit(`Drain ${name}`, "PUT", path`/v1/nodes/${name}`, { state: "drained" } satisfies NodeSpec);
  return send().catch((failure: Failure) => (failure.status === 0 ? send() : Promise.reject(failure)));
}

export function Nodes() {
  const nodes = usePoll<Node[]>("/v1/nodes", EVERY_MS.list);
  return (
    <Page
      title="Nodes"
      actions={
        <div className="row">
          <DialogAction
            verb="Balance"
            on="the nodes"
            size="default"
            needs="operate"
            dialog={(opened) => <BalanceDialog {...opened} />}
          />
          <RoleButton needs="administer" href="#/join-node">
            Join a node
          </RoleButton>
        </div>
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
      {["up", "paused"].includes(state) && (
        <Action verb="Drain" needs="operate" on={name} onClick={() => ask(true)} />
      )}
      {state === "up" ? (
        <Action
          verb="Pause"
          needs="operate"
          on={name}
          onClick={() => put("Pause", name, { state: "paused" })}
        />
      ) : (
        ["paused", "draining"].includes(state) && (
          <Action
            verb="Resume"
            needs="operate"
            on={name}
            onClick={() => put("Resume", name, { state: "active" })}
          />
        )
      )}
      {state === "quarantined" && (
        <Action
          verb="Clear quarantine"
          on={`of ${name}`}
          needs="operate"
          onClick={() => order(`Clear quarantine of ${name}`, "DELETE", path`/v1/nodes/${name}/quarantine`)}
        />
      )}
      <ConfirmAction
        verb="Evict"
        on={name}
        needs="administer"
        isDanger
        unavailable={state === "up" && "Drain the node or shut it down first."}
        onConfirm={(title) => submit(title, "DELETE", path`/v1/nodes/${name}`)}
      >
        {name} is removed from the cluster permanently, and its key is revoked. Also unmap its LUNs on the
        storage array.
      </ConfirmAction>
      {isAsked && <DrainDialog name={name} onClose={() => ask(false)} />}
    </div>
  );
}

function DrainDialog({ name, onClose }: { name: string; onClose: () => void }) {
  const plan = usePoll<PlannedMove[]>(path`/v1/nodes/${name}/drain-plan`, EVERY_MS.rarely);
  return (
    <Dialog verb="Drain" on={name} onClose={onClose} onConfirm={() => drain(name)}>
      <p>{name} hands over its volumes and groups, and gets no new ones until resumed. Current plan:</p>
      <Loaded from={plan}>
        {(rows) => (
          <List
            of="moves"
            rows={[...rows].sort((a, b) => a.to.length - b.to.length)}
            keyOf={(move) => `${move.kind} ${move.name}`}
            columns={{
              Name: (move) => `${move.kind} ${move.name}`,
              To: ({ to, kind }) =>
                to.length > NAMED_TARGETS_MAX
                  ? `one of ${to.length} nodes`
                  : to.join(" or ") || (
                      <State is="error" text={kind === "proxmox-guest" ? "not moved" : "no eligible node"} />
                    ),
              Method: ({ note }) => note,
            }}
          />
        )}
      </Loaded>
    </Dialog>
  );
}
