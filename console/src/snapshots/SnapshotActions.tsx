// The buttons in the row of a snapshot.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { order } from "../api/orders";
import type { Snapshot } from "../api/types";
import { DialogAction } from "../parts/Dialog";
import { Action } from "../parts/Page";
import { CloneVm } from "./CloneVm";
import { Compare } from "./Compare";
import { DeleteSnapshot } from "./DeleteSnapshot";
import { RestoreFiles } from "./RestoreFiles";
import { RestoreVm } from "./RestoreVm";
import { selecting, type SnapshotSet, titleOf } from "./sets";
import { VerifyReplica } from "./VerifyReplica";

export function SnapshotActions({ set, all }: { set: SnapshotSet; all: Snapshot[] }): ReactNode {
  const action = { on: titleOf(set), needs: "administer" } as const;
  // The API does not trust the definition of a VM in a received snapshot.
  const vm = set.received ? undefined : (set.current_vm ?? set.vm?.name);
  const toggle = set.held ? "Release" : "Hold";
  const hold = (): Promise<boolean> =>
    order(`${toggle} ${action.on}`, "PUT", path`/v1/snapshots/${set.name}/hold` + selecting(set), {
      held: !set.held,
    });
  return (
    <div className="row">
      <DialogAction
        {...action}
        verb="Restore"
        isDanger
        dialog={(opened) =>
          vm ? <RestoreVm {...opened} vm={vm} set={set} /> : <RestoreFiles {...opened} set={set} />
        }
      />
      {vm && (
        <>
          <DialogAction
            {...action}
            verb="Restore files"
            on={`of ${action.on}`}
            isDanger
            dialog={(opened) => <RestoreFiles {...opened} set={set} />}
          />
          <DialogAction
            {...action}
            verb="Clone"
            dialog={(opened) => <CloneVm {...opened} vm={vm} snapshot={set.name} />}
          />
        </>
      )}
      <DialogAction
        {...action}
        verb="Compare"
        dialog={(opened) => <Compare {...opened} set={set} all={all} />}
      />
      <DialogAction {...action} verb="Verify" dialog={(opened) => <VerifyReplica {...opened} set={set} />} />
      <Action {...action} verb={toggle} onClick={hold} />
      <DialogAction
        {...action}
        verb="Delete"
        isDanger
        unavailable={set.held && "Release it first."}
        dialog={(opened) => <DeleteSnapshot {...opened} set={set} />}
      />
    </div>
  );
}
