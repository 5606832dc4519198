// The form fields for a new or existing disk image.
import { type ReactNode, useState } from "react";
import { EVERY_MS, type Polled, usePoll } from "../api/poll";
import type { Schemas, Volume } from "../api/types";
import { Alert } from "@patternfly/react-core";
import { FilePicker } from "../files/FilePicker";
import { bytes } from "../format";
import { Choice } from "../parts/Dialog";
import { CheckField, TextField } from "../parts/Fields";
import { Loaded } from "../parts/Loaded";
import { takenNames, volumeTitle } from "../volumes/names";
import { diskValue } from "./devices";

const BUSES = { virtio: "VirtIO (fastest)", scsi: "VirtIO SCSI", sata: "SATA (needs no extra driver)" };
const BUSES_OR_AUTOMATIC = { automatic: "Automatic (recommended)", ...BUSES };

export interface DiskChoice {
  source: "new" | "existing";
  volume?: Volume;
  file: string;
  size: string;
  sparse: boolean;
  existing: string;
  bus: keyof typeof BUSES_OR_AUTOMATIC;
}

export interface DiskForm extends DiskChoice {
  volumes: Polled<Volume[]>;
  path: string;
  /** The value of the disk's property. */
  value: string;
  isComplete: boolean;
  edit: (edits: Partial<DiskChoice>) => void;
}

/** A new image goes to the volume of the file `beside`, by default. */
export function useDiskForm(
  defaultFile: string,
  defaultBus: DiskChoice["bus"] = "virtio",
  beside?: string | null,
): DiskForm {
  const [edits, setEdits] = useState<Partial<DiskChoice>>({});
  const polled = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely);
  const online = polled.data?.filter(({ state }) => state === "online");
  const disk: DiskChoice = {
    source: "new",
    volume:
      online?.find((it) =>
        takenNames(it).includes(beside?.split("/")[it.path.split("/").length - 1] ?? ""),
      ) ?? online?.[0],
    file: defaultFile,
    size: "20G",
    sparse: false,
    existing: "",
    bus: defaultBus,
    ...edits,
  };
  const path = disk.source === "new" ? `${disk.volume?.path}/${disk.file}` : disk.existing.trim();
  return {
    ...disk,
    volumes: { ...polled, data: online },
    path,
    value: diskValue(path, `bus=${disk.bus}`),
    isComplete: Boolean(disk.source === "new" ? disk.volume && disk.file && disk.size : path),
    edit: (more) => setEdits((earlier) => ({ ...earlier, ...more })),
  };
}

/** The API can choose the bus only for a VM that exists. */
export function DiskFields({
  disk,
  offersAutomaticBus,
}: {
  disk: DiskForm;
  offersAutomaticBus?: boolean;
}): ReactNode {
  const user = usePoll<Schemas["Disk"][]>("/v1/disks", EVERY_MS.rarely).data?.find(
    ({ path }) => path === disk.path,
  );
  return (
    <>
      <Choice
        label="Source"
        value={disk.source}
        onChange={(source) => disk.edit({ source })}
        options={{ new: "Create an empty image", existing: "Use an existing image" }}
      />
      {disk.source === "new" ? (
        <Loaded from={disk.volumes}>{(volumes) => <NewImage disk={disk} volumes={volumes} />}</Loaded>
      ) : (
        <FilePicker
          label="Disk image"
          value={disk.existing}
          onChange={(existing) => disk.edit({ existing })}
        />
      )}
      {user && (
        <Alert
          variant="warning"
          isInline
          component="p"
          title={`${user.vm} already uses this image. Only one VM can write to it at a time.`}
        />
      )}
      <Choice<string>
        label="Bus"
        value={disk.bus}
        onChange={(bus) => disk.edit({ bus: bus as DiskChoice["bus"] })}
        options={offersAutomaticBus ? BUSES_OR_AUTOMATIC : BUSES}
      />
    </>
  );
}

function NewImage({ disk, volumes }: { disk: DiskForm; volumes: Volume[] }): ReactNode {
  if (volumes.length === 0)
    return (
      <p>
        No volume is online. <a href="#/volumes">Create or start a volume</a> first.
      </p>
    );
  const options = volumes.map((it) => [
    it.name,
    volumeTitle(it) + (it.free_bytes == null ? "" : ` (${bytes(it.free_bytes)} free)`),
  ]);
  return (
    <>
      <Choice
        label="Volume"
        value={disk.volume?.name ?? ""}
        options={Object.fromEntries(options)}
        onChange={(chosen) => disk.edit({ volume: volumes.find(({ name }) => name === chosen) })}
      />
      <TextField
        label="File name"
        isRequired
        help="A name that ends in .qcow2 creates a qcow2 image; any other a raw one."
        value={disk.file}
        onChange={(file) => disk.edit({ file })}
      />
      <TextField
        label="Size"
        isRequired
        help="Such as 40G. A number alone means MiB."
        value={disk.size}
        onChange={(size) => disk.edit({ size })}
      />
      <CheckField
        label="Allocate space on first write"
        help="The image is ready immediately, but first writes are slower."
        value={disk.sparse}
        onChange={(sparse) => disk.edit({ sparse })}
      />
    </>
  );
}
