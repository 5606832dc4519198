// The actions of site recovery that need only a confirmation.
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { complete, submit } from "../api/orders";
import type { SiteVm } from "../api/types";
import { ConfirmAction, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { CheckField } from "../parts/Fields";

export function StartWaiting({ vms }: { vms: string[] }): ReactNode {
  return (
    <ConfirmAction
      verb="Start"
      on="the waiting VMs"
      text="Start the waiting VMs"
      needs="administer"
      isDanger
      onConfirm={(title) => submit(title, "POST", "/v1/site-starts")}
    >
      Make sure that these VMs have not failed over: {vms.join(", ")}. Otherwise they run at both sites until
      the connection returns. Those that were stopped on purpose stay stopped.
    </ConfirmAction>
  );
}

export function RemoveTest({ vms }: { vms: string[] }): ReactNode {
  return (
    <ConfirmAction
      verb="Remove test"
      on="VMs"
      needs="administer"
      isDanger
      onConfirm={(title) => submit(title, "DELETE", "/v1/site-tests")}
    >
      These VMs are powered off and removed, with the disks that the test has created: {vms.join(", ")}. The
      replicas, and disks that were attached later, are kept.
    </ConfirmAction>
  );
}

export function RemoveCopyAction({ copy }: { copy: SiteVm }): ReactNode {
  return (
    <DialogAction
      verb="Remove copy"
      on={`of ${copy.vm}`}
      needs="administer"
      isDanger
      dialog={(opened) => <RemoveCopy {...opened} copy={copy} />}
    />
  );
}

function RemoveCopy({ copy: { vm, place }, ...opened }: Opened & { copy: SiteVm }): ReactNode {
  const [withDisks, setWithDisks] = useState(false);
  const remove = (title: string): Promise<unknown> =>
    complete(title, "DELETE", path`/v1/vms/${vm}` + query({ disks: withDisks || undefined }));
  return (
    <Dialog {...opened} isDanger onConfirm={remove}>
      <p>
        The configuration of {vm} at this site is deleted. Its snapshots are kept.{" "}
        {place === "abandoned"
          ? "The other site has removed it too, so this may be its last copy."
          : "The other site keeps its VM, which lacks what was written here."}
      </p>
      <CheckField
        label="Also delete its disks"
        help="Deletes its writable disks and its firmware and TPM state at this site. This cannot be undone."
        value={withDisks}
        onChange={setWithDisks}
      />
    </Dialog>
  );
}
