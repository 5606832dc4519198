// The back ends of a load balancer.
import { Alert } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { NOTHING } from "../format";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { State } from "../parts/State";

export function Backends({ name }: { name: string }): ReactNode {
  const polled = usePoll<Schemas["Balancer"][]>("/v1/balancers", EVERY_MS.list);
  return (
    <Panel title="Back ends">
      <Loaded from={polled}>{(all) => <BackendList balancer={all.find((it) => it.name === name)} />}</Loaded>
    </Panel>
  );
}

function BackendList({ balancer }: { balancer?: Schemas["Balancer"] }): ReactNode {
  if (balancer?.error) {
    return (
      <Alert
        variant="warning"
        isInline
        component="p"
        title={`The load balancer's back ends are unknown: ${balancer.error}`}
      />
    );
  }
  return (
    <List
      of="back ends"
      rows={balancer?.backends ?? []}
      keyOf={({ address }) => address}
      columns={{
        Address: ({ address }) => address,
        Node: ({ node }) => node ?? NOTHING,
        State: ({ state }) => <State is={state === "node-down" ? "down" : state} text={state} />,
        "Health check": ({ check }) => check || NOTHING,
        "Active connections": ({ connections }) => connections.toLocaleString(),
        "Total connections": ({ total }) => total.toLocaleString(),
      }}
    />
  );
}
