// Shutting down the whole cluster, and its progress.
import { Alert } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { query } from "../api/client";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { NOTHING, sentence } from "../format";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { CheckField } from "../parts/Fields";
import { Facts, Panel } from "../parts/Page";

const STAGES: Record<Schemas["ShutdownStage"], string> = {
  none: "",
  groups: "Stopping guests and services",
  programs: "Waiting for other programs to close their files",
  volumes: "Unmounting the volumes. The console stops with its node.",
  done: "All nodes have stopped. The hosts can be powered off.",
};

export function Shutdown({ name }: { name: string }): ReactNode {
  const progress = usePoll<Schemas["Shutdown"]>("/v1/shutdown", EVERY_MS.one).data;
  const isActive = progress !== undefined && progress.stage !== "none";
  const action = (
    <DialogAction
      verb="Shut down"
      on={name}
      needs="administer"
      isDanger
      unavailable={isActive && "The cluster is shutting down."}
      dialog={(opened) => <ShutdownDialog {...opened} />}
    />
  );
  return (
    <Panel title="Shutdown" actions={action}>
      {isActive ? (
        <>
          <Facts
            of={{
              Stage: STAGES[progress.stage],
              Stopping: progress.stopping_groups.join(", ") || NOTHING,
              Waiting: progress.waiting_groups.join(", ") || NOTHING,
              "Nodes left": progress.nodes.join(", ") || NOTHING,
            }}
          />
          {progress.warnings.map((text) => (
            <Alert key={text} variant="warning" isInline component="p" title={sentence(text)} />
          ))}
        </>
      ) : (
        <p>Stop everything before you power the hosts off. What ran before starts again when they boot.</p>
      )}
    </Panel>
  );
}

function ShutdownDialog(opened: Opened): ReactNode {
  const [force, setForce] = useState(false);
  const begin = (title: string) =>
    submit(title, "POST", "/v1/shutdown" + query({ force: force || undefined }));
  return (
    <Dialog {...opened} isDanger onConfirm={begin}>
      <p>
        Guests shut down in the reverse of their start order, then services, volumes and nodes. This cannot be
        cancelled. The console stops too, and the hosts keep running.
      </p>
      <CheckField
        label="Go ahead although unmanaged guests are running"
        help="The cluster cannot shut them down, so they lose their storage."
        value={force}
        onChange={setForce}
      />
    </Dialog>
  );
}
