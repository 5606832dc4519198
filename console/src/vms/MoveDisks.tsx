// The dialog that moves one file of a VM, or those of all VMs on a volume.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas, Volume } from "../api/types";
import { FilePicker } from "../files/FilePicker";
import { wholeNumber } from "../forms/numbers";
import { type Option, SelectField } from "../forms/SelectField";
import { Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { currentName, volumeTitle } from "../volumes/names";

/** No volume can have this name. */
const DIRECTORY = "/";
const RATE = "Rate limit in MiB per second";

interface Props extends Opened {
  /** The name of a volume that is not offered, nor are its subvolumes. */
  except?: string;
  onMove: (title: string, move: Schemas["DiskMove"]) => Promise<unknown>;
  children: ReactNode;
}

export const destinations = (volume: Volume): Option[] => [
  [currentName(volume), volumeTitle(volume)],
  ...(volume.subvolumes ?? []).map((name): Option => [name, `${name} (on ${currentName(volume)})`]),
];

export function MoveDisks({ except, onMove, children, ...opened }: Props): ReactNode {
  const [choice, setChoice] = useState("");
  const [directory, setDirectory] = useState("");
  const [rate, setRate] = useState("");
  const volumes = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely).data ?? [];
  const offered = volumes.filter(({ name, state }) => state === "online" && name !== except);
  const to = choice === DIRECTORY ? directory.trim() : choice;
  return (
    <Dialog
      {...opened}
      isDisabled={!to}
      onConfirm={(title) => onMove(title, { to, mibps: wholeNumber(RATE, rate) || undefined })}
    >
      <p>{children}</p>
      <Form>
        <SelectField
          label="Destination"
          isRequired
          help="On a volume or subvolume, a file keeps its relative path."
          value={choice}
          options={[["", "Choose one"], ...offered.flatMap(destinations), [DIRECTORY, "A directory"]]}
          onChange={setChoice}
        />
        {choice === DIRECTORY && (
          <FilePicker
            label="Directory"
            isRequired
            allowsDirectories
            value={directory}
            onChange={setDirectory}
          />
        )}
        <TextField label={RATE} help="Leave it empty for no limit." value={rate} onChange={setRate} />
      </Form>
    </Dialog>
  );
}
