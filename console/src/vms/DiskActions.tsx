// The buttons of one disk, CD drive or other file of a VM.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { complete, submit } from "../api/orders";
import type { Vm, VmDisk } from "../api/types";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { CdDialog, GrowDialog, LimitDialog, WHEN_PLUGGED } from "./DeviceDialogs";
import { MoveDisks } from "./MoveDisks";
import { setCd } from "./requests";

interface Props {
  vm: Vm;
  disk: VmDisk;
  sizeBytes?: number;
  /** Why no file of the VM can be changed now. */
  unavailable: string | false;
}

export function DiskActions({ vm, disk, sizeBytes, unavailable }: Props): ReactNode {
  const common = { on: disk.name, needs: "administer", unavailable } as const;
  return (
    <div className="row">
      {disk.kind === "disk" && (
        <>
          <DialogAction
            verb="Grow"
            {...common}
            unavailable={unavailable || (disk.readonly && "The disk is read-only.")}
            dialog={(opened) => <GrowDialog {...opened} vm={vm} disk={disk} sizeBytes={sizeBytes} />}
          />
          <DialogAction
            verb="Limit"
            {...common}
            dialog={(opened) => <LimitDialog {...opened} vm={vm} disk={disk} />}
          />
        </>
      )}
      {disk.kind === "cdrom" && <CdActions vm={vm} disk={disk} unavailable={unavailable} />}
      {disk.path && (
        <DialogAction
          verb="Move"
          {...common}
          unavailable={unavailable || (disk.readonly && "Read-only images cannot be moved.")}
          dialog={(opened) => (
            <MoveDisks
              {...opened}
              onMove={(title, move) =>
                submit(title, "POST", path`/v1/vms/${vm.name}/disks/${disk.name}/move`, move)
              }
            >
              {disk.path} moves to the destination, also while the guest runs.
            </MoveDisks>
          )}
        />
      )}
      {["disk", "cdrom"].includes(disk.kind) && (
        <ConfirmAction
          verb="Detach"
          {...common}
          isDanger
          onConfirm={(title) => complete(title, "DELETE", path`/v1/vms/${vm.name}/disks/${disk.name}`)}
        >
          {disk.path && `Unmount it in the guest first. The image ${disk.path} is kept. `}
          {WHEN_PLUGGED}
        </ConfirmAction>
      )}
    </div>
  );
}

function CdActions({ vm, disk, unavailable }: Props): ReactNode {
  const common = { on: disk.name, needs: "operate", unavailable } as const;
  return (
    <>
      <DialogAction
        verb={disk.path ? "Change" : "Insert CD"}
        {...common}
        on={disk.path ? disk.name : `into ${disk.name}`}
        dialog={(opened) => <CdDialog {...opened} vm={vm} drive={disk} />}
      />
      {disk.path && (
        <ConfirmAction
          verb="Eject"
          {...common}
          onConfirm={(title) => setCd(title, vm, { path: null, drive: disk.name })}
        >
          The CD is ejected even if the guest has locked the drive.
        </ConfirmAction>
      )}
    </>
  );
}
