// The file locks that applications on any node hold or wait for.
import { Alert } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import { Empty } from "../parts/Empty";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { State } from "../parts/State";

interface Lock {
  file: string;
  node: string;
  pid: number;
  program: string;
  flock: boolean;
  exclusive: boolean;
  start: number;
  end: number | null;
  waits: boolean;
}

export function Locks({ name }: { name: string }): ReactNode {
  const polled = usePoll<{ locks: Lock[]; silent: string[] }>(path`/v1/volumes/${name}/locks`, EVERY_MS.list);
  return (
    <Panel>
      <Loaded from={polled}>
        {({ locks, silent }) => (
          <>
            {silent.length > 0 && (
              <Alert
                variant="warning"
                isInline
                component="p"
                title={`The list may be incomplete: ${silent.join(", ")} did not reply`}
              />
            )}
            <List
              of="locks"
              rows={locks}
              keyOf={(lock) => locks.indexOf(lock)}
              textsOf={({ file, node, program }) => [file, node, program]}
              empty={
                <Empty title="No locks">Files that a VM or another application has locked appear here.</Empty>
              }
              columns={{
                File: ({ file }) => <p>{file}</p>,
                Node: ({ node }) => node,
                Process: ({ program, pid }) => `${program} (${pid})`,
                Type: ({ exclusive, flock }) =>
                  `${exclusive ? "exclusive" : "shared"} ${flock ? "flock" : "fcntl"}`,
                Bytes: ({ start, end }) => `${start} to ${end ?? "end"}`,
                State: ({ waits }) => (waits ? <State is="warning" text="waiting" /> : "held"),
              }}
            />
          </>
        )}
      </Loaded>
    </Panel>
  );
}
