// The dialog that converts the disk image of another hypervisor.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { submit } from "../api/orders";
import { CONTROLS } from "../api/remedies";
import type { Schemas } from "../api/types";
import { Choice, Dialog, type Opened } from "../parts/Dialog";
import { CheckField, TextField } from "../parts/Fields";
import { FilePicker } from "./FilePicker";

const FORMATS: Record<Schemas["ImageFormat"] | "detect", string> = {
  detect: "Detect automatically",
  vmdk: "VMDK",
  vhdx: "VHDX",
  vhd: "VHD",
  vdi: "VDI",
  qcow2: "qcow2",
  qed: "QED",
  raw: "Raw",
};

function suggest(source: string, directory: string): string {
  const stem = source.replace(/^.*\//, "").replace(/\.[^.]+$/, "");
  const target = `${directory}/${stem}.img`;
  return stem && (target === source ? `${directory}/${stem}-imported.img` : target);
}

/** `directory` is the absolute path in which the new image is proposed. */
export function ImportDisk({ directory, ...opened }: Opened & { directory: string }): ReactNode {
  const [source, setSource] = useState("");
  const [typedTarget, setTarget] = useState<string>();
  const [format, setFormat] = useState<keyof typeof FORMATS>("detect");
  const [sparse, setSparse] = useState(false);
  const target = typedTarget ?? suggest(source.trim(), directory);
  const body: Schemas["NewDiskImport"] = {
    source: source.trim(),
    target: target.trim(),
    format: format === "detect" ? undefined : format,
    sparse,
  };
  return (
    <Dialog
      {...opened}
      isDisabled={!body.source || !body.target}
      onConfirm={(title) => submit(title, "POST", "/v1/disk-imports", body)}
    >
      <p>
        The source is converted to a new image, and is kept. It must be on a volume, with its extents and
        backing files in its directory or below.
      </p>
      <Form>
        <FilePicker label="Source image" isRequired value={source} onChange={setSource} />
        <Choice label={CONTROLS["choose-format"]} value={format} options={FORMATS} onChange={setFormat} />
        <TextField
          label="New image"
          isRequired
          help="It must not exist. A name that ends in .qcow2 creates a qcow2 image; any other a raw one."
          value={target}
          onChange={setTarget}
        />
        <CheckField
          label="Allocate space only for data"
          help="The image uses less space, but is slower."
          value={sparse}
          onChange={setSparse}
        />
      </Form>
    </Dialog>
  );
}
