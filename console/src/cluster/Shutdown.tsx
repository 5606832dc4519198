// Shutting down the whole cluster, and its progress.
import { Alert } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { query } from "../api/client";
import { submitAndWatch } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import { CONTROLS } from "../api/remedies";
import type { Schemas } from "../api/types";
import { NOTHING, sentence } from "../format";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { CheckField } from "../parts/Fields";
import { Facts, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { CHECK_NODES, followShutdown, STAGES } from "./shutdownProgress";

export function Shutdown({ name }: { name: string }): ReactNode {
  const { data: progress, failure } = usePoll<Schemas["Shutdown"]>("/v1/shutdown", EVERY_MS.one);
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
          {failure && progress.stage !== "done" && (
            <Alert
              variant="warning"
              isInline
              component="p"
              title="This is the last stage that the console has seen"
            >
              <Prose text={CHECK_NODES} />
            </Alert>
          )}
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
    submitAndWatch(followShutdown, title, "POST", "/v1/shutdown" + query({ force: force || undefined }));
  return (
    <Dialog {...opened} isDanger onConfirm={begin}>
      <p>
        Guests shut down in the reverse of their start order, then services, volumes and nodes. This cannot be
        cancelled. The console stops last, and the hosts keep running.
      </p>
      <CheckField
        label={CONTROLS["despite-guests"]}
        help="Running guests that the cluster does not manage lose their storage."
        value={force}
        onChange={setForce}
      />
    </Dialog>
  );
}
