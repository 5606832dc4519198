// The dialog that deletes a snapshot.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import { Dialog, type Opened } from "../parts/Dialog";
import { PartField } from "./PartField";
import { selecting, type SnapshotSet } from "./sets";

export function DeleteSnapshot({ set, ...opened }: Opened & { set: SnapshotSet }): ReactNode {
  const [only, setOnly] = useState("");
  return (
    <Dialog
      {...opened}
      isDanger
      onConfirm={(title) => submit(title, "DELETE", path`/v1/snapshots/${set.name}` + selecting(set, only))}
    >
      <p>
        The snapshot is deleted from {only || set.volumes.join(", ")}. This cannot be undone. The current
        files and clones are kept.
      </p>
      <Form>
        <PartField set={set} value={only} onChange={setOnly} />
      </Form>
    </Dialog>
  );
}
