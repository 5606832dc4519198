// The button that shuts a VM down and starts it again.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import type { Vm } from "../api/types";
import { ConfirmAction } from "../parts/Dialog";

export function RebootVm({ vm, on = vm.name }: { vm: Vm; on?: string }): ReactNode {
  return (
    <ConfirmAction
      verb="Reboot"
      on={on}
      needs="operate"
      isDanger
      onConfirm={() => submit(`Reboot ${vm.name}`, "POST", path`/v1/vms/${vm.name}/reboot`)}
    >
      {vm.name} shuts down and starts again, with its pending changes.
    </ConfirmAction>
  );
}
