// Adds a LUN that already has a file system. Its data is kept.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { complete, submit } from "../api/orders";
import { CONTROLS } from "../api/remedies";
import type { Lun, Schemas } from "../api/types";
import { Dialog, type Opened } from "../parts/Dialog";
import { CheckField, TextField } from "../parts/Fields";
import { LunChoice } from "../parts/LunChoice";

export function AddDialog(opened: Opened): ReactNode {
  const [typed, setName] = useState("");
  const [needsLabel, setNeedsLabel] = useState(false);
  const [clearsKeys, setClearsKeys] = useState(false);
  const [lun, setLun] = useState<Lun>();
  const name = typed.trim();
  async function add(): Promise<void> {
    if (needsLabel && lun) {
      const spec: Schemas["VolumeFormat"] = {
        lun: lun.device,
        lun_node: lun.node,
        keep_data: true,
        clear_keys: clearsKeys,
      };
      await complete(`Label ${lun.device}`, "POST", path`/v1/volumes/${name}/format`, spec);
      setNeedsLabel(false);
    }
    await submit(`Add ${name}`, "POST", path`/v1/volumes/${name}/add`, {
      lun: needsLabel ? lun?.device : undefined,
    });
  }
  return (
    <Dialog
      {...opened}
      verb="Add"
      on="an existing LUN"
      isDanger={needsLabel}
      isDisabled={!name || (needsLabel && !lun)}
      onConfirm={add}
    >
      <p>A volume that was removed from this cluster is found by the name in its label. Its data is kept.</p>
      <Form>
        <TextField label="Volume name" isRequired value={typed} onChange={setName} />
        <CheckField
          label="Write a new label"
          help="For a snapshot, another cluster's volume, or a plain ext4 or XFS file system whose LUN has a free last MiB."
          value={needsLabel}
          onChange={setNeedsLabel}
        />
        {needsLabel && (
          <>
            <LunChoice chosen={lun} allowsUsed onChoose={setLun} />
            <CheckField
              label={CONTROLS["clear-keys"]}
              help="Only if that cluster is shut down permanently. Two clusters on one LUN destroy its data."
              value={clearsKeys}
              onChange={setClearsKeys}
            />
          </>
        )}
      </Form>
    </Dialog>
  );
}
