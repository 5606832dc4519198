// This site's names for the bridges, VLANs, subnets and ISO images of the other site.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { changedFields, useInitial } from "../api/edits";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { mapOf, type Pair, PairRows } from "../forms/PairRows";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { binder } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";

type Names = Schemas["SiteMap"];

const SIDES: Pair = ["At the other site", "Here"];

const KINDS = {
  bridges: { title: "Bridge", item: "bridge", help: "Bridges, and the networks of libvirt." },
  vlans: { title: "VLAN", item: "VLAN", help: "The VLAN tags of network cards, such as 7 to 107." },
  subnets: {
    title: "Subnet",
    item: "subnet",
    help: "For the addresses that cloud-init sets, such as 10.0.0.0/24 to 10.1.0.0/24. Both need the same prefix length.",
  },
  paths: { title: "Path", item: "path", help: "ISO images and other read-only disks, or their directories." },
};
type Kind = keyof typeof KINDS;
const kinds = Object.keys(KINDS) as Kind[];

const pairsOf = (map: Names, kind: Kind): Pair[] => Object.entries(map[kind] ?? {});

const rowsOf = (map: Names): Record<"kind" | "there" | "here", string>[] =>
  kinds.flatMap((kind) =>
    pairsOf(map, kind).map(([there, here]) => ({ kind: KINDS[kind].title, there, here })),
  );

export function SiteMap(): ReactNode {
  const polled = usePoll<Names>("/v1/site-map", EVERY_MS.rarely);
  const map = polled.data;
  const edit = map && (
    <DialogAction
      verb="Edit"
      on="the site map"
      needs="administer"
      dialog={(opened) => <EditMap {...opened} map={map} />}
    />
  );
  return (
    <Panel title="Site map" actions={edit}>
      <Loaded from={polled}>
        {(names) => (
          <List
            of="mappings"
            rows={rowsOf(names)}
            keyOf={({ kind, there }) => `${kind} ${there}`}
            empty={
              <p className="subtle">
                After a failover, VMs use the same bridges, VLANs, addresses and ISO paths as before.
              </p>
            }
            columns={{
              Kind: ({ kind }) => kind,
              [SIDES[0]]: ({ there }) => <p>{there}</p>,
              [SIDES[1]]: ({ here }) => <p>{here}</p>,
            }}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function EditMap({ map, ...opened }: Opened & { map: Names }): ReactNode {
  const initial = useInitial(map);
  const [edits, setEdits] = useState<Partial<Record<Kind, Pair[]>>>({});
  const bind = binder(edits, setEdits);
  async function save(title: string): Promise<void> {
    const changes = kinds.flatMap((kind) =>
      edits[kind] ? [[kind, changedFields(initial[kind] ?? {}, mapOf(edits[kind]))]] : [],
    );
    await submit(title, "PATCH", "/v1/site-map", Object.fromEntries(changes));
  }
  return (
    <Dialog {...opened} verb="Save" onConfirm={save}>
      <p>A failover or a restore at this site applies the map, and the way back reverses it.</p>
      <Form>
        {kinds.map((kind) => (
          <PairRows
            key={kind}
            label={`${KINDS[kind].title}s`}
            item={KINDS[kind].item}
            help={KINDS[kind].help}
            sides={SIDES}
            {...bind(kind, pairsOf(initial, kind))}
          />
        ))}
      </Form>
    </Dialog>
  );
}
