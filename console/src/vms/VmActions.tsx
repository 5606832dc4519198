// The buttons at the top of a VM's page.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { complete, order, submit } from "../api/orders";
import type { Vm } from "../api/types";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { Action } from "../parts/Page";
import { WorkloadActions } from "../parts/WorkloadActions";
import { CloneVm } from "../snapshots/CloneVm";
import { isActive, isLibvirt } from "./devices";
import { EditVm } from "./EditVm";
import { ResizeVm } from "./ResizeVm";

/** The VM's page no longer exists once `removal` has succeeded. */
async function leaveAfter(removal: Promise<unknown>): Promise<void> {
  const page = location.hash;
  await removal;
  if (location.hash === page) location.assign("#/vms");
}

export function VmActions({ vm }: { vm: Vm }): ReactNode {
  const { name } = vm;
  const toggle = vm.state === "paused" ? "Resume" : "Pause";
  return (
    <div className="row">
      <WorkloadActions kind="vms" it={vm} />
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
        verb="Clone"
        on={name}
        needs="administer"
        dialog={(opened) => <CloneVm {...opened} vm={name} />}
      />
      {isLibvirt(vm) && (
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
      <ConfirmAction
        verb="Remove"
        on={name}
        needs="administer"
        isDanger
        unavailable={!["stopped", "failed"].includes(vm.state) && "Stop it first."}
        onConfirm={(title) => leaveAfter(complete(title, "DELETE", path`/v1/vms/${name}`))}
      >
        The configuration of {name} is deleted. Its disk images are kept; you can delete them on their
        volume's page.
      </ConfirmAction>
    </div>
  );
}
