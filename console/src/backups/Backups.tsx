// The backups in one directory.
import { Button, Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { order, submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { bytes, dateTime, sentence } from "../format";
import { wholeNumber } from "../forms/numbers";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { binder, TextField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Action, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { State } from "../parts/State";
import { DirectoryField, useLastDirectory } from "./directories";
import { TrustField } from "./TrustField";

type Backup = Schemas["VmBackup"];

export function Backups(): ReactNode {
  const last = useLastDirectory();
  const [typed, setTyped] = useState<string>();
  const [chosen, setChosen] = useState<string>();
  const directory = chosen ?? last;
  return (
    <Panel title="Backups">
      <Form
        isWidthLimited
        onSubmit={(event) => {
          event.preventDefault();
          setChosen(typed?.trim());
        }}
      >
        <DirectoryField value={typed ?? last} onChange={setTyped} />
        <div>
          <Button type="submit" variant="secondary">
            Show backups
          </Button>
        </div>
      </Form>
      {directory && <BackupList key={directory} directory={directory} />}
    </Panel>
  );
}

function BackupList({ directory }: { directory: string }): ReactNode {
  const polled = usePoll<Backup[]>("/v1/backups" + query({ directory }), EVERY_MS.rarely);
  const verify = (on: string, only?: Backup): ReactNode => (
    <Action
      verb="Verify"
      on={on}
      needs="administer"
      onClick={() =>
        order(`Verify ${on}`, "POST", "/v1/backup-verifications", { directory, backup: only?.name })
      }
    />
  );
  return (
    <Loaded from={polled}>
      {(rows) => (
        <>
          <div className="row">
            {verify("all backups")}
            <DialogAction
              verb="Prune"
              on="all backups"
              needs="administer"
              isDanger
              dialog={(opened) => <Prune {...opened} directory={directory} />}
            />
          </div>
          <List
            of="backups"
            rows={[...rows].reverse()}
            keyOf={({ vm_id, name }) => `${vm_id} ${name}`}
            textsOf={({ vm, name }) => [vm, name]}
            sortBy={{
              VM: (backup) => backup.vm,
              Created: (backup) => backup.created_unix_ms,
              Stored: (backup) => backup.stored_bytes,
            }}
            columns={{
              VM: ({ vm }) => vm,
              Created: ({ created_unix_ms }) => dateTime(created_unix_ms),
              Kind: ({ base, damage }) =>
                damage ? (
                  <>
                    <State is="error" text="damaged" />
                    <Prose isSubtle text={sentence(damage)} />
                  </>
                ) : base ? (
                  "Incremental"
                ) : (
                  "Full"
                ),
              Stored: ({ stored_bytes }) => bytes(stored_bytes),
              Actions: (backup) => (
                <div className="row">
                  <DialogAction
                    verb="Restore"
                    on={`${backup.vm} from ${backup.name}`}
                    needs="administer"
                    isDanger
                    unavailable={!!backup.damage && "It is damaged."}
                    dialog={(opened) => <Restore {...opened} directory={directory} backup={backup} />}
                  />
                  {verify(backup.name, backup)}
                </div>
              ),
            }}
          />
        </>
      )}
    </Loaded>
  );
}

function Restore({
  directory,
  backup,
  ...opened
}: Opened & { directory: string; backup: Backup }): ReactNode {
  const [edits, setEdits] = useState<{ name?: string; volume?: string; trust?: boolean }>({});
  const bind = binder(edits, setEdits);
  const body: Schemas["VmRecovery"] = {
    directory,
    backup: backup.name,
    name: edits.name?.trim() || undefined,
    volume: edits.volume?.trim() || undefined,
    trust: edits.trust,
  };
  return (
    <Dialog
      {...opened}
      isDanger={!body.name}
      onConfirm={(title) => submit(title, "POST", path`/v1/vms/${backup.vm}/recover`, body)}
    >
      <p>
        {body.name
          ? "A stopped copy is created, with its own UUID and MAC addresses."
          : `If ${backup.vm} exists, it must be stopped, and loses everything that it has written since.`}
      </p>
      <Form>
        <TextField label="New name" help="Leave it empty to restore the VM itself." {...bind("name", "")} />
        <TextField label="Volume" help="Leave it empty for the original one." {...bind("volume", "")} />
        <TrustField {...bind("trust", false)} />
      </Form>
    </Dialog>
  );
}

const COUNTS = { keep: "Newest", keep_hourly: "Hourly", keep_daily: "Daily", keep_weekly: "Weekly" };

function Prune({ directory, ...opened }: Opened & { directory: string }): ReactNode {
  const [edits, setEdits] = useState<Record<string, string>>({});
  const bind = binder(edits, setEdits);
  function prune(title: string): Promise<unknown> {
    const counts = Object.entries(COUNTS).map(([key, label]) => [key, wholeNumber(label, edits[key] ?? "")]);
    const retention = {
      ...Object.fromEntries(counts),
      time_zone: Intl.DateTimeFormat().resolvedOptions().timeZone,
    };
    return submit(title, "POST", "/v1/backup-prunings", { directory, retention });
  }
  return (
    <Dialog {...opened} isDanger onConfirm={prune}>
      <p>Each VM keeps these numbers of backups, and those that they need. The others are deleted.</p>
      <Form>
        {Object.entries(COUNTS).map(([key, label]) => (
          <TextField key={key} label={label} {...bind(key, "")} />
        ))}
      </Form>
    </Dialog>
  );
}
