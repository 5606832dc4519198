// The dialogs that create and resize a subvolume.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { submit } from "../api/orders";
import type { Schemas, Subvolume } from "../api/types";
import { Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";

const SIZE_HELP = "Such as 500G. A number alone means MiB.";

export function NewSubvolume({ volume, ...opened }: Opened & { volume: string }): ReactNode {
  const [name, setName] = useState("");
  const [size, setSize] = useState("");
  const spec: Schemas["SubvolumeSpec"] = { volume, size_mib: size.trim() || undefined };
  return (
    <Dialog
      {...opened}
      isDisabled={!name}
      onConfirm={() =>
        submit(`Create ${name}`, "PUT", path`/v1/subvolumes/${name}` + query({ exists: false }), spec)
      }
    >
      <Form>
        <TextField label="Name" isRequired value={name} onChange={(text) => setName(text.trim())} />
        <TextField
          label="Limit"
          help={`${SIZE_HELP} Leave it empty for no limit.`}
          value={size}
          onChange={setSize}
        />
      </Form>
    </Dialog>
  );
}

/** Unlike `bytes`, this does not round, so an unedited limit stays the same. */
const exactSize = (count: number): string =>
  count % 2 ** 30 ? `${count / 2 ** 20}M` : `${count / 2 ** 30}G`;

export function ResizeSubvolume({
  subvolume: { name, size_bytes },
  ...opened
}: Opened & { subvolume: Subvolume }): ReactNode {
  const [size, setSize] = useState(size_bytes ? exactSize(size_bytes) : "");
  const spec: Schemas["SubvolumeSpec"] = { size_mib: size.trim() };
  return (
    <Dialog
      {...opened}
      isDisabled={!size.trim()}
      onConfirm={(title) => submit(title, "PUT", path`/v1/subvolumes/${name}`, spec)}
    >
      <Form>
        <TextField
          label="Limit"
          isRequired
          help={`${SIZE_HELP} 0 removes the limit.`}
          value={size}
          onChange={setSize}
        />
      </Form>
    </Dialog>
  );
}
