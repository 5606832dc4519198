// Growing, trimming, checking and evacuating a volume. Results come from the node's tasks, so they survive a page reload.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { order, submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Task, Volume } from "../api/types";
import { dateTime } from "../format";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Action, Panel } from "../parts/Page";
import { TaskResult, type VolumeResult } from "../parts/TaskResult";
import { MoveDisks } from "../vms/MoveDisks";
import { currentName } from "./names";

export function Maintenance({ volume }: { volume: Volume }): ReactNode {
  const { name, state } = volume;
  const shown = currentName(volume);
  const common = { on: shown, needs: "administer" } as const;
  const unavailable = state !== "online" && "Bring the volume online first.";
  return (
    <>
      <div className="tiles wide">
        <Panel
          title="Grow"
          actions={
            <ConfirmAction
              verb="Grow"
              {...common}
              unavailable={unavailable}
              onConfirm={(title) => submit(title, "POST", path`/v1/volumes/${name}/grow`)}
            >
              {shown} grows to the size of its LUN and stays in use. A volume cannot shrink.
            </ConfirmAction>
          }
        >
          Expand the LUN on the storage array first, then grow the volume into the new space.
        </Panel>
        <Panel
          title="Trim"
          actions={
            <Action
              verb="Trim"
              {...common}
              unavailable={unavailable}
              onClick={() => order(`Trim ${shown}`, "POST", path`/v1/volumes/${name}/trim`)}
            />
          }
        >
          Discard free space, so that a thin-provisioned array can reuse it.
        </Panel>
        <Panel
          title="Check"
          actions={
            <Action
              verb="Check"
              {...common}
              onClick={() => order(`Check ${shown}`, "POST", path`/v1/volumes/${name}/check`)}
            />
          }
        >
          Scan for damage without writing to the LUN. For a complete check, take the volume offline first.
        </Panel>
        <Panel title="Evacuate" actions={<Evacuate volume={volume} unavailable={unavailable} />}>
          Move the disks and other files of all VMs to another volume, while the guests run.
        </Panel>
      </div>
      <Results name={name} />
    </>
  );
}

function Evacuate({ volume, unavailable }: { volume: Volume; unavailable: string | false }): ReactNode {
  const { name } = volume;
  const shown = currentName(volume);
  return (
    <DialogAction
      verb="Evacuate"
      on={shown}
      needs="administer"
      unavailable={unavailable}
      dialog={(opened) => (
        <MoveDisks
          {...opened}
          except={name}
          onMove={(title, move) => submit(title, "POST", path`/v1/volumes/${name}/evacuate`, move)}
        >
          The files of all VMs on {shown} move to the destination, one at a time. Other files stay.
        </MoveDisks>
      )}
    />
  );
}

function Results({ name }: { name: string }): ReactNode {
  const tasks = usePoll<Task[]>("/v1/tasks", EVERY_MS.list);
  const isRelevant = (task: Task): boolean => (task.result as null | VolumeResult)?.volume === name;
  return (
    <Panel title="Recent results">
      <Loaded from={tasks}>
        {(rows) => (
          <List
            of="results"
            rows={rows.filter(isRelevant).reverse()}
            keyOf={({ id }) => id}
            empty={
              <Empty title="No results on this node">
                Grow, trim or check the volume to see the result here.
              </Empty>
            }
            columns={{
              Started: (task) => dateTime(task.begun_unix_ms),
              Task: ({ title }) => title,
              Result: (task) => <TaskResult task={task} />,
            }}
          />
        )}
      </Loaded>
    </Panel>
  );
}
