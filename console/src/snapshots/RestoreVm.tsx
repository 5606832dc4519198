// The dialog that returns a stopped or removed VM to a snapshot.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import type { Schemas } from "../api/types";
import { dateTime } from "../format";
import { Dialog, type Opened } from "../parts/Dialog";
import type { SnapshotSet } from "./sets";

export function RestoreVm({ vm, set, ...opened }: Opened & { vm: string; set: SnapshotSet }): ReactNode {
  const body: Schemas["VmRestore"] = { snapshot: set.name };
  return (
    <Dialog
      {...opened}
      isDanger
      onConfirm={(title) => submit(title, "POST", path`/v1/vms/${vm}/restore`, body)}
    >
      <p>
        The disks and the configuration of {vm} return to their state of {dateTime(set.created_unix_ms)}. Its
        present state is kept in a snapshot for a week. The VM must be stopped. If it was removed, it is
        created again.
      </p>
    </Dialog>
  );
}
