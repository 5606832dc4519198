// The subvolumes of one volume, with their space.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Subvolume, Volume } from "../api/types";
import { bytes, NOTHING, sentence } from "../format";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { NewSubvolume, ResizeSubvolume } from "./SubvolumeDialogs";

export function Subvolumes({ volume }: { volume: Volume }): ReactNode {
  const subvolumes = usePoll<Subvolume[]>("/v1/subvolumes", EVERY_MS.list);
  const offline = volume.state !== "online" && "The volume is not online.";
  const create = (
    <DialogAction
      verb="Create"
      on="a subvolume"
      needs="administer"
      unavailable={volume.fs === "xfs" ? offline : "Only XFS volumes can have subvolumes."}
      dialog={(opened) => <NewSubvolume {...opened} volume={volume.name} />}
    />
  );
  return (
    <Panel title="Subvolumes" actions={create}>
      <Loaded from={subvolumes}>
        {(all) => (
          <List
            of="subvolumes"
            rows={all.filter((it) => it.volume === volume.name)}
            keyOf={({ name }) => name}
            textsOf={({ name }) => [name]}
            empty={
              <Empty title="No subvolumes">
                A subvolume is a directory with its own path and size limit. It needs an XFS volume that
                supports snapshots.
              </Empty>
            }
            columns={{
              Name: ({ name }) => name,
              Path: (it) => it.path,
              Used: ({ used_bytes }) => (used_bytes == null ? NOTHING : bytes(used_bytes)),
              Limit: limitOf,
              Warning: ({ warning }) => (warning ? <Prose text={sentence(warning)} /> : NOTHING),
              Actions: (it) => <SubvolumeActions subvolume={it} unavailable={offline} />,
            }}
          />
        )}
      </Loaded>
    </Panel>
  );
}

/** With a warning, an absent limit may only be unknown. */
function limitOf({ size_bytes, warning }: Subvolume): string {
  if (size_bytes) return bytes(size_bytes);
  return warning ? NOTHING : "None";
}

function SubvolumeActions({
  subvolume,
  unavailable,
}: {
  subvolume: Subvolume;
  unavailable: string | false;
}): ReactNode {
  const administering = { on: subvolume.name, needs: "administer", unavailable } as const;
  return (
    <div className="row">
      <DialogAction
        verb="Resize"
        {...administering}
        dialog={(opened) => <ResizeSubvolume {...opened} subvolume={subvolume} />}
      />
      <ConfirmAction
        verb="Remove"
        {...administering}
        isDanger
        onConfirm={(title) => submit(title, "DELETE", path`/v1/subvolumes/${subvolume.name}`)}
      >
        {subvolume.path} is removed from all nodes. It must be empty.
      </ConfirmAction>
    </div>
  );
}
