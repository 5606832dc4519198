// The snapshots on a VM's page.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { complete } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas, Snapshots } from "../api/types";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { CheckField, TextField } from "../parts/Fields";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { NAME_HELP } from "./names";
import { SnapshotList } from "./SnapshotList";

export function VmSnapshots({ vm }: { vm: string }): ReactNode {
  const polled = usePoll<Snapshots>("/v1/snapshots" + query({ vm }), EVERY_MS.rarely);
  const create = (
    <DialogAction
      verb="Create snapshot"
      on={`of ${vm}`}
      needs="operate"
      unavailable={polled.data?.capable_volumes.length === 0 && "No online volume can have snapshots."}
      dialog={(opened) => <NewVmSnapshot {...opened} vm={vm} />}
    />
  );
  return (
    <Panel title="Snapshots" actions={create}>
      <Loaded from={polled}>
        {(listed) => <SnapshotList listed={listed} vm={vm} empty={<p className="subtle">No snapshots.</p>} />}
      </Loaded>
    </Panel>
  );
}

function NewVmSnapshot({ vm, ...opened }: Opened & { vm: string }): ReactNode {
  const [name, setName] = useState("");
  const [freeze, setFreeze] = useState(true);
  const body: Schemas["NewVmSnapshot"] = { name: name.trim() || undefined, freeze };
  return (
    <Dialog {...opened} onConfirm={(title) => complete(title, "POST", path`/v1/vms/${vm}/snapshots`, body)}>
      <p>
        The snapshot holds the VM's writable disks, firmware variables and configuration, but not its memory.
      </p>
      <Form>
        <TextField
          label="Name"
          placeholder="The current time"
          help={NAME_HELP}
          value={name}
          onChange={setName}
        />
        <CheckField
          label="Freeze the guest's file systems"
          help="Needs a guest agent. Otherwise the disks of a running VM are captured as after a power cut."
          value={freeze}
          onChange={setFreeze}
        />
      </Form>
    </Dialog>
  );
}
