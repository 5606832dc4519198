// The files of a volume: browse, upload, download, clone, delete and create directories.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { submit } from "../api/orders";
import { useRefusal } from "../api/role";
import { bytes, dateTime, NOTHING } from "../format";
import { ConfirmAction, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { Action, Panel } from "../parts/Page";
import { usePlace } from "../shell/address";
import { Browser, type Entry } from "./Browser";
import { CloneFile } from "./CloneFile";
import { download } from "./download";
import { ImportDisk } from "./ImportDisk";
import { join } from "./paths";
import { TransferList } from "./TransferList";
import { UnfinishedUploads } from "./UnfinishedUploads";
import { UploadButton } from "./UploadButton";

const NAMES_MAX = 5;

interface Place {
  volume: string;
  directory: string;
}

function listOf(names: string[]): string {
  const more = names.length > NAMES_MAX ? ` and ${names.length - NAMES_MAX} more` : "";
  return names.slice(0, NAMES_MAX).join(", ") + more || NOTHING;
}

/** `root` is the directory of the volume on the nodes. */
export function Files({ volume, root }: { volume: string; root: string }): ReactNode {
  const [[tab = "", ...names], go] = usePlace();
  const directory = names.join("/");
  const setDirectory = (to: string): void => go(tab, ...to.split("/"));
  const shown = directory || root.slice(root.lastIndexOf("/") + 1);
  const mayUpload = !useRefusal("administer");
  const place = { volume, directory };
  const actions = (
    <>
      <UploadButton {...place} />
      <DialogAction
        verb="Create directory"
        on={`in ${shown}`}
        needs="administer"
        dialog={(opened) => <NewDirectory {...opened} {...place} />}
      />
      <DialogAction
        verb="Import disk"
        on={`into ${shown}`}
        needs="administer"
        dialog={(opened) => <ImportDisk {...opened} directory={directory ? join(root, directory) : root} />}
      />
    </>
  );
  return (
    <>
      <Panel title="Files" actions={actions}>
        {mayUpload && <TransferList volume={volume} />}
        <Browser
          root={root}
          {...place}
          onOpen={setDirectory}
          columns={{
            "On disk": ({ kind, allocated_bytes }) => (kind === "file" ? bytes(allocated_bytes) : NOTHING),
            Modified: ({ modified_unix_ms }) => dateTime(modified_unix_ms),
            "Used by": ({ used_by }) => listOf(used_by),
            "Opened by": ({ open_by }) =>
              listOf(open_by.map(({ name, pid, node }) => `${name}${pid ? ` (pid ${pid})` : ""} on ${node}`)),
            Actions: (entry) => <EntryActions {...place} root={root} entry={entry} />,
          }}
        />
      </Panel>
      {mayUpload && <UnfinishedUploads volume={volume} />}
    </>
  );
}

function EntryActions({
  volume,
  directory,
  root,
  entry: { name, kind },
}: Place & { root: string; entry: Entry }): ReactNode {
  const which = query({ path: join(directory, name) });
  if (kind !== "file" && kind !== "directory") return NOTHING;
  return (
    <div className="row">
      {kind === "file" && (
        <Action
          verb="Download"
          on={name}
          needs="administer"
          onClick={() => download(volume, directory, name)}
        />
      )}
      <DialogAction
        verb="Clone"
        on={name}
        needs="administer"
        dialog={(opened) => <CloneFile {...opened} root={root} file={join(directory, name)} />}
      />
      <ConfirmAction
        verb="Delete"
        on={name}
        needs="administer"
        isDanger
        onConfirm={(title) => submit(title, "DELETE", path`/v1/volumes/${volume}/files` + which)}
      >
        {kind === "file"
          ? "The file is deleted on all nodes. This cannot be undone."
          : "The directory is deleted if it is empty."}
      </ConfirmAction>
    </div>
  );
}

function NewDirectory({ volume, directory, ...opened }: Place & Opened): ReactNode {
  const [name, setName] = useState("");
  const which = query({ path: join(directory, name.trim()) });
  return (
    <Dialog
      {...opened}
      isDisabled={!name.trim()}
      onConfirm={(title) => submit(title, "PUT", path`/v1/volumes/${volume}/directories` + which)}
    >
      <Form>
        <TextField label="Name" isRequired value={name} onChange={setName} />
      </Form>
    </Dialog>
  );
}
