// Each node's I/O counters and access to the LUN, and where a file is stored on it.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { useAttempt } from "../api/attempt";
import { path, query, request } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Volume } from "../api/types";
import { NOTHING } from "../format";
import { TextField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded, Trouble } from "../parts/Loaded";
import { Facts, Panel } from "../parts/Page";
import { RoleButton } from "../parts/Role";

type Mode = "direct" | "block" | "fs";

interface IoState {
  node: string;
  control: string;
  control_reason: string;
  io: Record<`${Mode}_${"reads" | "writes"}` | "open_files", number>;
}

type Extent = Record<"file_offset" | "lun_offset" | "len", number>;

const counts =
  (mode: Mode) =>
  ({ io }: IoState): string =>
    `${io[`${mode}_reads`].toLocaleString()} / ${io[`${mode}_writes`].toLocaleString()}`;

export function Diagnostics({ volume }: { volume: Volume }): ReactNode {
  const states = usePoll<IoState[]>(path`/v1/volumes/${volume.name}/io`, EVERY_MS.list);
  return (
    <>
      <Panel title="Reads / writes per node">
        <Loaded from={states}>
          {(rows) => (
            <List
              of="counters"
              rows={rows}
              keyOf={({ node }) => node}
              columns={{
                Node: ({ node }) => node,
                Direct: counts("direct"),
                "Block-redirected": counts("block"),
                "FS-redirected": counts("fs"),
                "Open files": ({ io }) => io.open_files,
                Transport: ({ control, control_reason }) =>
                  [control, control_reason].filter(Boolean).join(": "),
              }}
            />
          )}
        </Loaded>
      </Panel>
      <Panel title="LUN">
        <Facts
          of={{
            "Volume ID": volume.id,
            Epoch: volume.epoch,
            "Write access": volume.members.map(({ node, state }) => `${node} ${state}`).join(", ") || NOTHING,
          }}
        />
      </Panel>
      <Extents name={volume.name} />
    </>
  );
}

function Extents({ name }: { name: string }): ReactNode {
  const [file, setFile] = useState("");
  const [extents, setExtents] = useState<Extent[]>();
  const { run, failure } = useAttempt();
  async function load(): Promise<void> {
    setExtents(undefined);
    setExtents(await request<Extent[]>("GET", path`/v1/volumes/${name}/extents` + query({ path: file })));
  }
  return (
    <Panel title="Map a file to the LUN">
      <Form
        isWidthLimited
        onSubmit={(event) => {
          event.preventDefault();
          void run(load);
        }}
      >
        <TextField label="Path within the volume" value={file} onChange={setFile} />
        <div>
          <RoleButton
            type="submit"
            variant="secondary"
            needs="administer"
            unavailable={!file && "Enter a path first."}
          >
            Show extents
          </RoleButton>
        </div>
      </Form>
      {failure && <Trouble problem={failure} />}
      {extents && (
        <List
          of="extents"
          rows={extents}
          keyOf={({ file_offset }) => file_offset}
          columns={{
            "File offset": ({ file_offset }) => file_offset,
            "LUN offset": ({ lun_offset }) => lun_offset,
            Bytes: ({ len }) => len,
          }}
        />
      )}
    </Panel>
  );
}
