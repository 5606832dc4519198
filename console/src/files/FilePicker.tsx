// A form field for the absolute path of a file on a volume. Its browser opens in place, since the form may be a dialog.
import { Button, FormGroup, InputGroup, InputGroupItem, TextInput } from "@patternfly/react-core";
import { type KeyboardEvent, type ReactNode, useEffect, useId, useRef, useState } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Volume } from "../api/types";
import { NOTHING } from "../format";
import { Choice } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { Loaded } from "../parts/Loaded";
import { Action, Panel } from "../parts/Page";
import { currentName, oldPaths, volumeTitle } from "../volumes/names";
import { Browser } from "./Browser";
import { join, parentOf } from "./paths";
import { TransferList } from "./TransferList";
import { UploadButton } from "./UploadButton";

interface Props {
  label: string;
  value: string;
  onChange: (path: string) => void;
  isRequired?: boolean;
  /** Offers directories too, and no upload. */
  allowsDirectories?: boolean;
}

/** Enter in the browser's filter must not submit the surrounding form. */
function preventSubmit(event: KeyboardEvent): void {
  if (event.key === "Enter" && event.target instanceof HTMLInputElement) event.preventDefault();
}

export function FilePicker({ label, value, onChange, isRequired, allowsDirectories }: Props): ReactNode {
  const id = useId();
  const input = useRef<HTMLInputElement>(null);
  const [isOpen, setOpen] = useState(false);
  const volumes = usePoll<Volume[]>(isOpen ? "/v1/volumes" : undefined, EVERY_MS.rarely);
  // An upload finishes many renders after it has started.
  const latest = useRef({ value, onChange });
  useEffect(() => void (latest.current = { value, onChange }));
  function pick(path: string): void {
    if (!input.current || latest.current.value !== value) return;
    latest.current.onChange(path);
    setOpen(false);
    input.current.focus();
  }
  return (
    <>
      <FormGroup label={label} fieldId={id}>
        <InputGroup>
          <InputGroupItem isFill>
            <TextInput
              ref={input}
              id={id}
              isRequired={isRequired}
              spellCheck={false}
              value={value}
              onChange={(_, text) => onChange(text)}
            />
          </InputGroupItem>
          <InputGroupItem>
            <Button
              variant="control"
              aria-label={`Browse for ${label}`}
              aria-expanded={isOpen}
              onClick={() => setOpen(!isOpen)}
            >
              Browse
            </Button>
          </InputGroupItem>
        </InputGroup>
      </FormGroup>
      {isOpen && (
        <div onKeyDown={preventSubmit}>
          <Loaded from={volumes}>
            {(all) => (
              <Chooser volumes={all} value={value} allowsDirectories={allowsDirectories} onPick={pick} />
            )}
          </Loaded>
        </div>
      )}
    </>
  );
}

function Chooser({
  volumes,
  value,
  allowsDirectories,
  onPick,
}: {
  volumes: Volume[];
  value: string;
  allowsDirectories?: boolean;
  onPick: (path: string) => void;
}): ReactNode {
  const [{ name, directory }, setPlace] = useState(() => {
    for (const it of volumes) {
      const root = [it.path, ...oldPaths(it)].find((path) => value.startsWith(`${path}/`));
      if (root) return { name: it.name, directory: parentOf(value.slice(root.length + 1)) };
    }
    return { name: volumes.find(({ state }) => state === "online")?.name, directory: "" };
  });
  const volume = volumes.find((it) => it.name === name) ?? volumes[0];
  if (!volume) return <Empty title="No volumes">Create one on the Volumes page first.</Empty>;
  const pick = (file: string): void => onPick(file ? join(volume.path, file) : volume.path);
  return (
    <Panel>
      <Choice
        label="Look in"
        value={volume.name}
        options={Object.fromEntries(volumes.map((it) => [it.name, volumeTitle(it)]))}
        onChange={(to) => setPlace({ name: to, directory: "" })}
      />
      {allowsDirectories ? (
        <div>
          <Action
            verb="Select this directory"
            on={join(currentName(volume), directory)}
            onClick={() => pick(directory)}
          />
        </div>
      ) : (
        <>
          <div className="row">
            <UploadButton volume={volume.name} directory={directory} onDone={pick} />
            <span className="subtle">If you wait here, the uploaded file is selected.</span>
          </div>
          <TransferList volume={volume.name} />
        </>
      )}
      <Browser
        root={volume.path}
        volume={volume.name}
        directory={directory}
        onOpen={(to) => setPlace({ name: volume.name, directory: to })}
        columns={{
          Actions: (entry) =>
            entry.kind === "file" || (allowsDirectories && entry.kind === "directory") ? (
              <Action verb="Select" on={entry.name} onClick={() => pick(join(directory, entry.name))} />
            ) : (
              NOTHING
            ),
        }}
      />
    </Panel>
  );
}
