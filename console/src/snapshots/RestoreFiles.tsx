// The dialog that restores all or some files of a snapshot.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { complete } from "../api/orders";
import { CONTROLS } from "../api/remedies";
import type { Schemas } from "../api/types";
import { PathsField } from "../files/PathsField";
import { dateTime } from "../format";
import { Dialog, type Opened } from "../parts/Dialog";
import { CheckField } from "../parts/Fields";
import { PartField } from "./PartField";
import { selecting, type SnapshotSet } from "./sets";

export function RestoreFiles({ set, ...opened }: Opened & { set: SnapshotSet }): ReactNode {
  const [only, setOnly] = useState("");
  const [paths, setPaths] = useState<string[]>([]);
  const [merge, setMerge] = useState(false);
  const body: Schemas["SnapshotRestore"] = { paths, merge: merge || undefined };
  return (
    <Dialog
      {...opened}
      isDanger
      // Skipping an empty row could turn the restore of one file into that of all.
      isDisabled={!paths.every(Boolean)}
      onConfirm={(title) =>
        complete(title, "POST", path`/v1/snapshots/${set.name}/restore` + selecting(set, only), body)
      }
    >
      <p>
        Files on {only || set.volumes.join(", ")} are replaced with their versions of{" "}
        {dateTime(set.created_unix_ms)}. What is replaced or removed is kept in a snapshot for a week. Open
        files cannot be restored.
      </p>
      <Form>
        <PartField set={set} value={only} onChange={setOnly} />
        <PathsField
          label="Restore only"
          help="Without a path, everything in the snapshot is restored."
          value={paths}
          onChange={setPaths}
        />
        <CheckField
          label={CONTROLS.merge}
          help="Keeps the files that were created since. Otherwise each directory becomes equal to its copy."
          value={merge}
          onChange={setMerge}
        />
      </Form>
    </Dialog>
  );
}
