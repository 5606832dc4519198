// The dialog that clones a file or directory.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { complete } from "../api/orders";
import type { Schemas } from "../api/types";
import { Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { join } from "./paths";

/** A path next to the original. Snapshots are read-only, so the clone of a file in one goes next to the current file. */
function suggest(file: string): string {
  const current = file.replace(/^\.snapshots\/([^/]+\/)?/, "");
  return current.replace(/([^/])(\.[^./]+)?$/, "$1-clone$2");
}

/** `file` is relative to `root`, the directory of its volume. */
export function CloneFile({ root, file, ...opened }: Opened & { root: string; file: string }): ReactNode {
  const [target, setTarget] = useState(join(root, suggest(file)));
  const body: Schemas["NewClone"] = { source: join(root, file), target: target.trim() };
  return (
    <Dialog
      {...opened}
      isDisabled={!body.target}
      onConfirm={(title) => complete(title, "POST", "/v1/clones", body)}
    >
      <p>
        A clone shares its blocks with the original until either is changed. To another volume, or on a volume
        without snapshots, a file is copied and a directory is refused.
      </p>
      <Form>
        <TextField
          label="New path"
          isRequired
          help="It must not exist."
          value={target}
          onChange={setTarget}
        />
      </Form>
    </Dialog>
  );
}
