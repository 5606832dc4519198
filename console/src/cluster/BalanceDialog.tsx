// Previews and starts the live migrations that relieve overloaded nodes.
import type { ReactNode } from "react";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { sentence } from "../format";
import { Dialog, type Opened } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";

export function BalanceDialog(opened: Opened): ReactNode {
  const plan = usePoll<Schemas["Balance"]>("/v1/balance", EVERY_MS.rarely);
  return (
    <Dialog
      {...opened}
      isDisabled={!plan.data?.moves.length}
      onConfirm={(title) => submit(title, "POST", "/v1/balance")}
    >
      <Loaded from={plan}>
        {({ moves, kept }) => (
          <>
            <List
              of="moves"
              rows={moves}
              keyOf={({ group }) => group}
              empty={
                <Empty title="Nothing to move">
                  Balancing migrates VMs from overloaded nodes to nodes with spare capacity.
                </Empty>
              }
              columns={{
                Group: ({ group }) => group,
                From: ({ from }) => from,
                To: ({ to }) => to,
                Reason: ({ why }) => sentence(why),
              }}
            />
            {kept.length > 0 && (
              <List
                of="exceptions"
                rows={kept}
                keyOf={({ what, why }) => `${what} ${why}`}
                columns={{ Unchanged: ({ what }) => what, Reason: ({ why }) => sentence(why) }}
              />
            )}
          </>
        )}
      </Loaded>
    </Dialog>
  );
}
