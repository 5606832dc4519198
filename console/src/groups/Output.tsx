// The end of an application's output on the node that has it.
import { type ReactNode, useEffect, useState } from "react";
import { type Failure, path, request } from "../api/client";
import type { Polled } from "../api/poll";
import type { Resource } from "../api/types";
import { Loaded } from "../parts/Loaded";
import { Action, Panel } from "../parts/Page";

interface Log {
  path: string;
  text: string;
}

/** It is read again when the state changes. */
export function Output({ resource: { name, node, since_unix_ms } }: { resource: Resource }): ReactNode {
  const [read, setRead] = useState<Polled<Log>>({});
  const [reloads, setReloads] = useState(0);
  useEffect(() => {
    let isCurrent = true;
    void request<{ output: Log }>("POST", path`/v1/resources/${name}/control`, { verb: "log" }).then(
      ({ output }) => isCurrent && setRead({ data: output }),
      (failure: Failure) => isCurrent && setRead({ failure }),
    );
    return () => void (isCurrent = false);
  }, [name, node, since_unix_ms, reloads]);
  return (
    <Panel
      title="Output"
      actions={<Action verb="Reload" on="the output" onClick={() => setReloads(reloads + 1)} />}
    >
      <Loaded from={read}>
        {(log) => (
          <>
            <p className="subtle">
              The end of {log.path} on {node}
            </p>
            <pre className="output">{log.text || "The application has written nothing."}</pre>
          </>
        )}
      </Loaded>
    </Panel>
  );
}
