// This site's names for the bridges and ISO images of the other site.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { changedFields, useInitial } from "../api/edits";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { mapOf, type Pair, PairRows } from "../forms/PairRows";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";

type Names = Schemas["SiteMap"];

const SIDES: Pair = ["At the other site", "Here"];

const rowsOf = (kind: string, names: Record<string, string> = {}) =>
  Object.entries(names).map(([there, here]) => ({ kind, there, here }));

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
        {({ bridges, paths }) => (
          <List
            of="mappings"
            rows={[...rowsOf("Bridge", bridges), ...rowsOf("Path", paths)]}
            keyOf={({ kind, there }) => `${kind} ${there}`}
            empty={
              <p className="subtle">After a failover, VMs use the same bridges and ISO paths as before.</p>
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
  const [bridges, setBridges] = useState<Pair[]>(Object.entries(initial.bridges ?? {}));
  const [paths, setPaths] = useState<Pair[]>(Object.entries(initial.paths ?? {}));
  async function save(title: string): Promise<void> {
    await submit(title, "PATCH", "/v1/site-map", {
      bridges: changedFields(initial.bridges ?? {}, mapOf(bridges)),
      paths: changedFields(initial.paths ?? {}, mapOf(paths)),
    });
  }
  return (
    <Dialog {...opened} verb="Save" onConfirm={save}>
      <p>A failover to this site applies the map, and a failback reverses that.</p>
      <Form>
        <PairRows
          label="Bridges"
          item="bridge"
          help="Bridges, and the networks of libvirt."
          sides={SIDES}
          value={bridges}
          onChange={setBridges}
        />
        <PairRows
          label="Paths"
          item="path"
          help="ISO images and other read-only disks, or their directories."
          sides={SIDES}
          value={paths}
          onChange={setPaths}
        />
      </Form>
    </Dialog>
  );
}
