// The networks that the nodes share, and the traffic that each carries.
import { Form, FormGroup } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { Choice, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { CheckField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { State } from "../parts/State";

type Network = Schemas["NetworkStatus"];

function traffic({ unused, data, migration }: Network): string {
  if (unused) return "Excluded";
  return [data && "Volume traffic", migration && "VM migration"].filter(Boolean).join(", ") || "Automatic";
}

export function Networks(): ReactNode {
  const networks = usePoll<Network[]>("/v1/networks", EVERY_MS.list);
  return (
    <Loaded from={networks}>
      {(rows) => (
        <Panel
          title="Networks"
          actions={
            <DialogAction
              verb="Change"
              on="network use"
              needs="administer"
              dialog={(opened) => <UseDialog {...opened} networks={rows} />}
            />
          }
        >
          <List
            of="networks"
            rows={rows}
            keyOf={({ network }) => network}
            empty={
              <Empty title="No shared networks">
                A network appears here when two nodes have an address in it.
              </Empty>
            }
            columns={{
              Network: ({ network }) => network,
              Use: traffic,
              "Nodes, as seen by the serving node": ({ nodes, unused }) =>
                nodes.map(({ node, addr, heard, in_use }) => (
                  <p key={`${node} ${addr}`}>
                    {node}{" "}
                    <span className="subtle">
                      {addr}
                      {in_use && ", carries volume traffic"}
                    </span>{" "}
                    {!heard && !unused && <State is="warning" text="no heartbeats" />}
                  </p>
                )),
            }}
          />
        </Panel>
      )}
    </Loaded>
  );
}

function UseDialog({ networks, ...opened }: Opened & { networks: Network[] }): ReactNode {
  const [spec, setSpec] = useState<Schemas["NetworksSpec"]>({});
  const options = {
    any: "Any network",
    ...Object.fromEntries(networks.map(({ network }) => [network, network])),
  };
  const choice = (label: string, kind: "data" | "migration"): ReactNode => (
    <Choice
      label={label}
      options={options}
      value={spec[kind] ?? networks.find((network) => network[kind])?.network ?? "any"}
      onChange={(to) => setSpec({ ...spec, [kind]: to })}
    />
  );
  return (
    <Dialog {...opened} onConfirm={(title) => submit(title, "PUT", "/v1/networks", spec)}>
      <Form>
        {choice("Volume traffic", "data")}
        {choice("VM migration", "migration")}
        <FormGroup label="Exclude from all cluster traffic" role="group" isStack>
          {networks.map(({ network, unused }) => (
            <CheckField
              key={network}
              label={network}
              value={spec.excluded?.[network] ?? unused}
              onChange={(is) => setSpec({ ...spec, excluded: { ...spec.excluded, [network]: is } })}
            />
          ))}
        </FormGroup>
      </Form>
    </Dialog>
  );
}
