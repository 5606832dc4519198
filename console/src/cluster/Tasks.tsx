// The running and recent tasks of all users and nodes.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { order, submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Task } from "../api/types";
import { dateTime } from "../format";
import { ConfirmAction } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Action, Page, Panel } from "../parts/Page";
import { State } from "../parts/State";
import { TaskResult } from "../parts/TaskResult";

export function Tasks(): ReactNode {
  const tasks = usePoll<Task[]>("/v1/tasks", EVERY_MS.list);
  return (
    <Page title="Tasks">
      <Panel>
        <Loaded from={tasks}>
          {(rows) => (
            <List
              of="tasks"
              rows={[...rows].reverse()}
              keyOf={({ id }) => id}
              textsOf={({ title, user, state, node, blocked }) => [
                title,
                user,
                node,
                blocked ? "blocked" : state,
              ]}
              empty={
                <Empty title="No tasks">
                  Operations that take time, such as a drain or a migration, appear here.
                </Empty>
              }
              columns={{
                Started: (task) => <span className="unbroken">{dateTime(task.begun_unix_ms)}</span>,
                Task: ({ title }) => title,
                User: ({ user }) => user,
                Node: ({ node }) => node,
                State: ({ state, percent, blocked }) => (
                  <State
                    is={state}
                    text={blocked ? "blocked" : percent == null ? state : `${state}, ${percent} %`}
                  />
                ),
                Details: (task) => <TaskResult task={task} />,
                Actions: ({ id, title, can_cancel, blocked }) =>
                  blocked ? (
                    <ConfirmAction
                      verb="Abandon"
                      on={title}
                      needs="administer"
                      isDanger
                      onConfirm={(title) => submit(title, "POST", path`/v1/tasks/${id}/abandon`)}
                    >
                      The task stays half done, and its VM and files are released. Check them before you start
                      the VM.
                    </ConfirmAction>
                  ) : (
                    can_cancel && (
                      <Action
                        verb="Cancel"
                        on={title}
                        needs="operate"
                        onClick={() => order("Request cancellation", "POST", path`/v1/tasks/${id}/cancel`)}
                      />
                    )
                  ),
              }}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}
