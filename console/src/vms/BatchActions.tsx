// The buttons that act on the selected VMs of the list.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { submit } from "../api/orders";
import type { Schemas, Vm } from "../api/types";
import { Choice, Dialog, DialogAction, type Opened, useTargets } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { NAME_HELP } from "../snapshots/names";
import { countedVms } from "./names";

type BatchAction = Schemas["BatchAction"];

const VERBS: [BatchAction, string][] = [
  ["start", "Start"],
  ["stop", "Stop"],
  ["reboot", "Reboot"],
  ["move", "Move"],
  ["snapshot", "Snapshot"],
];

const fits = (action: BatchAction, vm: Vm): boolean =>
  action === "snapshot" || (!vm.template && (action === "stop" || vm.away_at == null));

export function BatchActions({ selected }: { selected: Vm[] }): ReactNode {
  return (
    <>
      <span role="status">{countedVms(selected.length)} selected</span>
      {VERBS.map(([action, verb]) => {
        const vms = selected.filter((vm) => fits(action, vm)).map(({ name }) => name);
        return (
          <DialogAction
            key={action}
            verb={verb}
            on={countedVms(vms.length)}
            needs="operate"
            unavailable={
              vms.length === 0 &&
              (selected.every((vm) => vm.template)
                ? "Templates do not run."
                : "VMs that are at another site do not run here.")
            }
            dialog={(opened) => <BatchDialog {...opened} action={action} vms={vms} />}
          />
        );
      })}
    </>
  );
}

function BatchDialog({ action, vms, ...opened }: Opened & { action: BatchAction; vms: string[] }): ReactNode {
  const [to, setTo] = useState("");
  const [snapshot, setSnapshot] = useState("");
  const targets = useTargets();
  const body: Schemas["VmBatch"] = {
    action,
    vms,
    to: to || undefined,
    snapshot: snapshot.trim() || undefined,
  };
  return (
    <Dialog
      {...opened}
      isDanger={action === "stop" || action === "reboot"}
      onConfirm={(title) => submit(title, "POST", "/v1/vm-batches", body)}
    >
      <p>{vms.join(", ")}</p>
      <p className="subtle">If the action fails for one VM, it continues for the others.</p>
      {action === "move" && (
        <Form>
          <Choice
            label="To node"
            value={to}
            onChange={setTo}
            options={{ "": "Best available node for each VM", ...targets }}
          />
        </Form>
      )}
      {action === "snapshot" && (
        <Form>
          <TextField
            label="Name"
            placeholder="The current time"
            help={NAME_HELP}
            value={snapshot}
            onChange={setSnapshot}
          />
        </Form>
      )}
    </Dialog>
  );
}
