// The buttons at the top of a VM's page.
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { complete, order, submit } from "../api/orders";
import type { Vm } from "../api/types";
import { BackUpVm } from "../backups/BackUpVm";
import { ConfirmAction, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { CheckField } from "../parts/Fields";
import { Action } from "../parts/Page";
import { WorkloadActions } from "../parts/WorkloadActions";
import { CloneVm } from "../snapshots/CloneVm";
import { isActive, isLibvirt } from "./devices";
import { EditVm } from "./EditVm";
import { RebootVm } from "./RebootVm";
import { RenameVm } from "./RenameVm";
import { ResizeVm } from "./ResizeVm";
import { ConvertAction, DeployAction } from "./Templates";

/** The VM's page no longer exists once `removal` has succeeded. */
async function leaveAfter(removal: Promise<unknown>): Promise<void> {
  const page = location.hash;
  await removal;
  if (location.hash === page) location.assign("#/vms");
}

export function VmActions({ vm }: { vm: Vm }): ReactNode {
  const { name } = vm;
  const unlessStopped = !["stopped", "failed"].includes(vm.state) && "Stop it first.";
  const toggle = ["paused", "hung"].includes(vm.state) ? "Resume" : "Pause";
  const clone = (
    <DialogAction
      verb="Clone"
      on={name}
      needs="administer"
      dialog={(opened) => <CloneVm {...opened} vm={name} />}
    />
  );
  const remove = (
    <DialogAction
      verb="Remove"
      on={name}
      needs="administer"
      isDanger
      unavailable={unlessStopped}
      dialog={(opened) => <RemoveVm {...opened} vm={name} isTemplate={!!vm.template} />}
    />
  );
  if (vm.away_at != null)
    return (
      <div className="row">
        {unlessStopped && <WorkloadActions kind="vms" it={vm} />}
        {clone}
        {remove}
      </div>
    );
  return (
    <div className="row">
      {vm.template ? <DeployAction template={vm} /> : <WorkloadActions kind="vms" it={vm} />}
      {vm.saved && (
        <ConfirmAction
          verb="Discard saved state"
          on={`of ${name}`}
          needs="administer"
          isDanger
          onConfirm={(title) =>
            submit(title, "POST", path`/v1/resources/${name}/control`, { verb: "discard-saved" })
          }
        >
          The next start boots {name} from its disks, as after a power cut. What was only in its memory is
          lost.
        </ConfirmAction>
      )}
      {isActive(vm) && (
        <>
          <Action
            verb={toggle}
            on={name}
            needs="operate"
            onClick={() =>
              order(`${toggle} ${name}`, "POST", path`/v1/resources/${name}/control`, {
                verb: toggle.toLowerCase(),
              })
            }
          />
          <RebootVm vm={vm} />
          <ConfirmAction
            verb="Reset"
            on={name}
            needs="operate"
            isDanger
            onConfirm={(title) =>
              submit(title, "POST", path`/v1/resources/${name}/control`, { verb: "reset" })
            }
          >
            The guest restarts without shutting down. Unsaved data is lost.
          </ConfirmAction>
        </>
      )}
      <DialogAction
        verb="Edit"
        on={name}
        needs="administer"
        dialog={(opened) => <EditVm {...opened} vm={vm} />}
      />
      <DialogAction
        verb="Resize"
        on={name}
        needs="administer"
        dialog={(opened) => <ResizeVm {...opened} vm={vm} />}
      />
      <DialogAction
        verb="Back up"
        on={name}
        needs="administer"
        dialog={(opened) => <BackUpVm {...opened} vm={name} />}
      />
      {clone}
      <ConvertAction
        vm={vm}
        unavailable={unlessStopped || (!!vm.saved && "Start it and shut it down first.")}
      />
      {isLibvirt(vm) && !vm.template && (
        <ConfirmAction
          verb="Export"
          on={`${name} to libvirt`}
          needs="administer"
          isDanger
          unavailable={!isActive(vm) && "Start it first."}
          onConfirm={(title) => leaveAfter(complete(title, "POST", path`/v1/vms/${name}/export`))}
        >
          {name} leaves the cluster and keeps running under libvirt on its node. It no longer fails over.
        </ConfirmAction>
      )}
      <DialogAction
        verb="Rename"
        on={name}
        needs="administer"
        unavailable={unlessStopped}
        dialog={(opened) => <RenameVm {...opened} vm={name} />}
      />
      {remove}
    </div>
  );
}

function RemoveVm({ vm, isTemplate, ...opened }: Opened & { vm: string; isTemplate: boolean }): ReactNode {
  const [withDisks, setWithDisks] = useState(false);
  const remove = (title: string): Promise<void> =>
    leaveAfter(complete(title, "DELETE", path`/v1/vms/${vm}` + query({ disks: withDisks || undefined })));
  return (
    <Dialog {...opened} isDanger isDisabled={isTemplate && !withDisks} onConfirm={remove}>
      <p>
        The configuration of {vm} is deleted. Its snapshots, replicas and backups stay until they expire or
        you purge them under Snapshots.
      </p>
      {isTemplate && (
        <p>
          A template is removed only with its disks. To keep them, convert it to a VM first. The VMs that were
          deployed from it do not change.
        </p>
      )}
      <CheckField
        label="Also delete its disks"
        help="Deletes its writable disks, its firmware and TPM state and its saved memory. This cannot be undone."
        value={withDisks}
        onChange={setWithDisks}
      />
    </Dialog>
  );
}
