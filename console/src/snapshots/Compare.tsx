// The dialog that lists the files in which a snapshot differs from another on the same volume.
import { Button, Form, Modal, ModalBody, ModalFooter, ModalHeader } from "@patternfly/react-core";
import { type ReactNode, useEffect, useId, useState } from "react";
import { type Failure, path, query, readOnce } from "../api/client";
import type { Polled } from "../api/poll";
import type { Schemas, Snapshot } from "../api/types";
import { bytes, NOTHING } from "../format";
import { SelectField } from "../forms/SelectField";
import type { Opened } from "../parts/Dialog";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { useVolumeTitle } from "../volumes/names";
import type { SnapshotSet } from "./sets";

type FileDiff = Schemas["FileDiff"];

export function Compare({
  verb,
  on,
  onClose,
  set,
  all,
}: Opened & { set: SnapshotSet; all: Snapshot[] }): ReactNode {
  const id = useId();
  const titleOf = useVolumeTitle();
  const othersOn = (volume: string): Snapshot[] =>
    all.filter((other) => other.volume === volume && other.name !== set.name).reverse();
  function withPrevious(volume: string): { volume: string; from: string } {
    const previous = othersOn(volume).find(
      (other) =>
        other.created_unix_ms <= set.created_unix_ms &&
        set.parts.some((part) => part.volume === volume && String(part.paths) === String(other.paths)),
    );
    return { volume, from: previous?.name ?? "" };
  }
  const [{ volume, from }, choose] = useState(() => withPrevious(set.volume));
  const at = path`/v1/snapshots/${set.name}/diff` + query({ volume, from: from || undefined });
  return (
    <Modal isOpen variant="medium" aria-labelledby={id} onClose={onClose}>
      <ModalHeader title={`${verb} ${on}`} labelId={id} />
      <ModalBody className="stack" tabIndex={0}>
        <Form>
          {set.parts.length > 1 && (
            <SelectField
              label="Volume"
              value={volume}
              options={set.parts.map((part): [string, string] => [part.volume, titleOf(part.volume)])}
              onChange={(to) => choose(withPrevious(to))}
            />
          )}
          <SelectField
            label="Changes since"
            value={from}
            options={[...othersOn(volume).map(({ name }) => name), ["", "No snapshot: list all files"]]}
            onChange={(to) => choose({ volume, from: to })}
          />
        </Form>
        <Changes key={at} at={at} />
      </ModalBody>
      <ModalFooter>
        <Button variant="link" onClick={onClose}>
          Close
        </Button>
      </ModalFooter>
    </Modal>
  );
}

/** Snapshots do not change, so this does not poll. */
function Changes({ at }: { at: string }): ReactNode {
  const [read, setRead] = useState<Polled<FileDiff[]>>({});
  useEffect(() => {
    readOnce<FileDiff[]>(at).then(
      (data) => setRead({ data }),
      (failure: Failure) => setRead({ failure }),
    );
  }, [at]);
  return (
    <Loaded from={read}>
      {(rows) => (
        <List
          of="changed files"
          rows={rows}
          keyOf={(row) => rows.indexOf(row)}
          textsOf={(row) => [row.path, row.change]}
          columns={{
            File: (row) => row.path,
            Change: ({ change }) => change,
            Size: ({ size_bytes }) => bytes(size_bytes),
            "Changed at most": ({ change, ranges }) =>
              change === "removed"
                ? NOTHING
                : bytes(ranges.reduce((sum, range) => sum + range.length_bytes, 0)),
          }}
        />
      )}
    </Loaded>
  );
}
