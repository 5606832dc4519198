// The uploads that occupy space on a volume and that this browser tab is not sending.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import { bytes, dateTime } from "../format";
import { ConfirmAction } from "../parts/Dialog";
import { List } from "../parts/List";
import { Panel } from "../parts/Page";
import { forget, isActive, useTransfers } from "./transfers";
import type { Upload } from "./upload";

export function UnfinishedUploads({ volume }: { volume: string }): ReactNode {
  const { data = [] } = usePoll<Upload[]>(path`/v1/volumes/${volume}/uploads`, EVERY_MS.rarely);
  const transfers = useTransfers();
  const rows = data.filter(
    ({ id }) => !transfers.some((it) => it.id === id && (isActive(it) || it.state === "done")),
  );
  async function discard(title: string, id: string): Promise<void> {
    await submit(title, "DELETE", path`/v1/volumes/${volume}/uploads/${id}`);
    transfers.filter((it) => it.id === id).forEach(({ key }) => forget(key));
  }
  if (rows.length === 0) return null;
  return (
    <Panel title="Unfinished uploads">
      <p className="subtle">To resume an upload, upload the same file into the same directory.</p>
      <List
        of="unfinished uploads"
        rows={rows}
        keyOf={({ id }) => id}
        columns={{
          File: (it) => it.path || it.id,
          Received: (it) => `${bytes(it.offset_bytes)} of ${bytes(it.size_bytes)}`,
          "Last written": (it) => dateTime(it.modified_unix_ms),
          Actions: (it) => (
            <ConfirmAction
              verb="Discard"
              on={`upload of ${it.path || it.id}`}
              needs="administer"
              isDanger
              onConfirm={(title) => discard(title, it.id)}
            >
              The data received so far is deleted, and the upload cannot be resumed.
            </ConfirmAction>
          ),
        }}
      />
    </Panel>
  );
}
