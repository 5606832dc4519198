// The backups in one directory.
import { Button, Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { order, submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import { CONTROLS } from "../api/remedies";
import type { Schemas } from "../api/types";
import { bytes, dateTime, sentence } from "../format";

import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { binder, TextField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Action, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { State } from "../parts/State";
import { vmTitle } from "../snapshots/names";
import { CountFields, countsOf, type CountTexts } from "./counts";
import { DirectoryField, useLastDirectory } from "./directories";
import { TrustField } from "./TrustField";

type Backup = Schemas["VmBackup"];

const presentName = ({ vm, current_vm }: Backup): string => current_vm ?? vm;

function ownerText(owner: Backup["owner"]): string {
  const { name, user } = (owner ?? {}) as { name?: string; user?: string };
  return name ? `Schedule ${name}` : (user ?? "Unknown");
}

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
              on="backups"
              needs="administer"
              isDanger
              dialog={(opened) => <Prune {...opened} directory={directory} />}
            />
          </div>
          <List
            of="backups"
            rows={[...rows].reverse()}
            keyOf={({ vm_id, name }) => `${vm_id} ${name}`}
            textsOf={({ vm, current_vm, name }) => [vm, current_vm, name]}
            sortBy={{
              VM: presentName,
              Created: (backup) => backup.created_unix_ms,
              Stored: (backup) => backup.stored_bytes,
            }}
            columns={{
              VM: ({ vm, current_vm }) => vmTitle(vm, current_vm),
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
              Owner: ({ owner, held }) => ownerText(owner) + (held ? " (held)" : ""),
              Stored: ({ stored_bytes }) => bytes(stored_bytes),
              Actions: (backup) => (
                <div className="row">
                  <DialogAction
                    verb="Restore"
                    on={`${presentName(backup)} from ${backup.name}`}
                    needs="administer"
                    isDanger
                    unavailable={!!backup.damage && "It is damaged."}
                    dialog={(opened) => <Restore {...opened} directory={directory} backup={backup} />}
                  />
                  {verify(backup.name, backup)}
                  <Action
                    verb={backup.held ? "Release" : "Hold"}
                    on={backup.name}
                    needs="administer"
                    onClick={() =>
                      order(
                        `${backup.held ? "Release" : "Hold"} ${backup.name}`,
                        "POST",
                        "/v1/backup-holds",
                        { directory, backup: backup.name, held: !backup.held },
                      )
                    }
                  />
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
      onConfirm={(title) => submit(title, "POST", path`/v1/vms/${presentName(backup)}/recover`, body)}
    >
      <p>
        {body.name
          ? "A stopped copy is created, with its own UUID and MAC addresses."
          : `If ${presentName(backup)} exists, it must be stopped, and its present state is kept in a snapshot for a week.`}
      </p>
      <Form>
        <TextField
          label={CONTROLS["new-name"]}
          help="Leave it empty to restore the VM itself."
          {...bind("name", "")}
        />
        <TextField label="Volume" help="Leave it empty for the original one." {...bind("volume", "")} />
        <TrustField {...bind("trust", false)} />
      </Form>
    </Dialog>
  );
}

function Prune({ directory, ...opened }: Opened & { directory: string }): ReactNode {
  const [counts, setCounts] = useState<CountTexts>({});
  const [schedule, setSchedule] = useState("");
  function prune(title: string): Promise<unknown> {
    const retention = { ...countsOf(counts), time_zone: Intl.DateTimeFormat().resolvedOptions().timeZone };
    return submit(title, "POST", "/v1/backup-prunings", {
      directory,
      schedule: schedule.trim() || undefined,
      retention,
    });
  }
  return (
    <Dialog {...opened} isDanger onConfirm={prune}>
      <p>
        Each VM keeps these numbers of manual backups, the held ones, and those that they need. Its other
        manual backups are deleted.
      </p>
      <Form>
        <CountFields value={counts} onChange={setCounts} />
        <TextField
          label={CONTROLS["choose-schedule"]}
          help="Optional: prune the backups of this schedule instead."
          value={schedule}
          onChange={setSchedule}
        />
      </Form>
    </Dialog>
  );
}
