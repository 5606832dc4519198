// The dialog that creates or edits a snapshot schedule.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { Conditional, path, query } from "../api/client";
import { changedFields, useInitial } from "../api/edits";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schedule, Schemas, Vm } from "../api/types";
import { CountFields, countsOf, type CountTexts, textsOfCounts } from "../backups/counts";
import { PathsField } from "../files/PathsField";
import { Collapsed } from "../forms/Collapsed";
import { wholeNumber } from "../forms/numbers";
import { mapOf, type Pair, PairRows } from "../forms/PairRows";
import { type Option, SelectField } from "../forms/SelectField";
import { Dialog, type Opened } from "../parts/Dialog";
import { binder, TextField } from "../parts/Fields";
import { namesIn } from "../vms/names";
import { interval } from "./interval";
import { NAME_HELP } from "./names";

type Spec = Schemas["ScheduleSpec"];
type Texts = ReturnType<typeof textsOf>;

/** No VM can have these names. */
const ALL = "/all";
const SEVERAL = "/several";
const PROXMOX = "/proxmox";

const textsOf = (spec?: Spec) => ({
  vms: spec?.vms?.join(", ") ?? "",
  proxmox_guests: spec?.proxmox_guests?.join(", ") ?? "",
  every: spec?.at ?? interval(spec?.every_s ?? "1h"),
  keep: String(spec?.keep ?? 24),
  time_zone: spec?.time_zone ?? "",
  replicate_to: spec?.replicate_to ?? "",
  backup_to: spec?.backup_to ?? "",
  full_every: String(spec?.full_every ?? ""),
  verify_every: interval(spec?.verify_every_s ?? ""),
  verify_mibps: String(spec?.verify_mibps ?? ""),
});

export function ScheduleDialog({ schedule, ...opened }: Opened & { schedule?: Schedule }): ReactNode {
  const { spec: before, revision } = useInitial(schedule) ?? {};
  const vms = usePoll<Vm[]>("/v1/vms", EVERY_MS.rarely).data ?? [];
  const [name, setName] = useState(schedule?.name ?? "");
  const [contents, setContents] = useState(
    before?.all_vms
      ? ALL
      : before?.vms?.length
        ? SEVERAL
        : before?.proxmox_guests?.length
          ? PROXMOX
          : (before?.vm ?? ""),
  );
  const [paths, setPaths] = useState(before?.paths?.length ? before.paths : [""]);
  const [texts, setTexts] = useState<Texts>(textsOf(before));
  const [periods, setPeriods] = useState(textsOfCounts(before));
  const [replicas, setReplicas] = useState(textsOfCounts(before?.keep_replicas));
  const [backups, setBackups] = useState(textsOfCounts(before?.keep_backups));
  const [mapping, setMapping] = useState<Pair[]>(Object.entries(before?.map_volumes ?? {}));
  const bind = (key: keyof Texts) => binder(texts, setTexts)(key, "");
  const canBackUp = Boolean(contents) && contents !== PROXMOX;
  const isHidden = (key: keyof Texts): boolean => !canBackUp && key === "backup_to";
  const text = (key: keyof Texts): string | undefined => (!isHidden(key) && texts[key].trim()) || undefined;
  const count = (key: keyof Texts): number | undefined =>
    text(key) ? wholeNumber("A count", texts[key]) : undefined;
  const selection = (): Partial<Spec> =>
    contents === PROXMOX
      ? {
          proxmox_guests: texts.proxmox_guests
            .split(/[\s,]+/)
            .filter(Boolean)
            .map((id) => wholeNumber("An ID", id)),
        }
      : ({
          "": { paths: paths.filter(Boolean) },
          [ALL]: { all_vms: true },
          [SEVERAL]: { vms: namesIn(texts.vms) },
        }[contents] ?? { vm: contents });
  function separate(
    target: keyof Texts,
    own: CountTexts,
    earlier?: Spec["keep_backups"],
  ): Spec["keep_backups"] {
    const counts = text(target) ? countsOf(own) : undefined;
    return counts && { ...counts, time_zone: earlier?.time_zone ?? null };
  }
  const canMap = canBackUp && Boolean(text("replicate_to"));
  function mappedVolumes(): Spec["map_volumes"] {
    const map = canMap ? mapOf(mapping) : {};
    return Object.keys(map).length > 0 ? map : undefined;
  }
  const spec = (): Spec => ({
    ...selection(),
    ...(texts.every.includes(":") ? { at: text("every"), every_s: 0 } : { every_s: texts.every }),
    ...countsOf(periods),
    keep: Number(texts.keep),
    keep_replicas: separate("replicate_to", replicas, before?.keep_replicas),
    keep_backups: separate("backup_to", backups, before?.keep_backups),
    time_zone: text("time_zone"),
    replicate_to: text("replicate_to"),
    map_volumes: mappedVolumes(),
    backup_to: text("backup_to"),
    ...(text("backup_to") && { full_every: count("full_every") }),
    ...((text("backup_to") || text("replicate_to")) && {
      verify_every_s: text("verify_every"),
      verify_mibps: count("verify_mibps"),
    }),
  });
  const [initial] = useState(spec);
  function edit(): object {
    const patch = changedFields(initial, spec());
    // Lists, maps and separate counts are replaced as a whole.
    const replacesParts = Object.values(patch).some((value) => value && typeof value === "object");
    return new Conditional(patch, replacesParts ? revision : undefined);
  }
  const verb = schedule ? "Save" : "Create";
  const save = (): Promise<unknown> =>
    schedule
      ? submit(
          `Save schedule ${name}`,
          "PATCH",
          path`/v1/snapshot-schedules/${name}` + query({ exists: true }),
          edit(),
        )
      : submit(
          `${verb} schedule ${name.trim()}`,
          "PUT",
          path`/v1/snapshot-schedules/${name.trim()}` + query({ exists: false }),
          spec(),
        );
  const isComplete =
    name.trim() && (contents || paths.some(Boolean)) && text("every") && /^\d+$/.test(texts.keep);
  return (
    <Dialog {...opened} verb={verb} isDisabled={!isComplete} onConfirm={save}>
      <Form>
        {!schedule && <TextField label="Name" isRequired help={NAME_HELP} value={name} onChange={setName} />}
        <SelectField
          label="Contents"
          value={contents}
          options={[
            ["", "Files and directories"],
            [ALL, "All VMs, also new ones"],
            [SEVERAL, "Several VMs"],
            [PROXMOX, "Guests of Proxmox VE"],
            ...vms.map((it): Option => [it.name, `VM ${it.name}`]),
          ]}
          onChange={setContents}
        />
        {contents === SEVERAL && (
          <TextField label="VMs" isRequired help="Names, separated by commas." {...bind("vms")} />
        )}
        {contents === PROXMOX && (
          <TextField label="Guests" isRequired help="IDs, separated by commas." {...bind("proxmox_guests")} />
        )}
        {!contents && (
          <PathsField
            label="Files and directories"
            help="To be replicated, they must be on one volume."
            value={paths}
            onChange={setPaths}
          />
        )}
        <TextField
          label="Every"
          isRequired
          help="Such as 15min, 1h or 1d. Intervals count from 1970 in UTC. For a daily run, enter its time, such as 02:30."
          {...bind("every")}
        />
        <TextField
          label="Time zone"
          placeholder="UTC"
          help="For the time of a daily run, and for the days that are kept. Such as Europe/Berlin."
          {...bind("time_zone")}
        />
        <TextField
          label="Snapshots to keep"
          type="number"
          isRequired
          help="Older snapshots are deleted. Held snapshots are kept and do not count."
          {...bind("keep")}
        />
        <TextField
          label="Replicate to"
          help="Optional: another volume, or HOST:VOLUME in a cluster that every node reaches with SSH."
          {...bind("replicate_to")}
        />
        {canMap && (
          <PairRows
            label="Volume mapping"
            item="mapping"
            help="Optional: the files on these volumes are replicated to other volumes of the same destination."
            sides={["Source volume", "Destination volume"]}
            value={mapping}
            onChange={setMapping}
          />
        )}
        {canBackUp && (
          <TextField
            label="Back up to"
            help="Optional: a directory that every node has mounted."
            {...bind("backup_to")}
          />
        )}
        <Collapsed title="Retention and verification">
          <CountFields of="copies to keep" without="keep" value={periods} onChange={setPeriods} />
          <TextField label="Backups in a chain" placeholder="30" {...bind("full_every")} />
          <TextField
            label="Verification interval"
            help="Such as 7d. It reads the newest replica and backup."
            {...bind("verify_every")}
          />
          <TextField label="Verification rate" placeholder="100" help="In MiB/s." {...bind("verify_mibps")} />
        </Collapsed>
        {text("replicate_to") && (
          <Collapsed title="Separate counts for replicas">
            <CountFields of="replicas" value={replicas} onChange={setReplicas} />
          </Collapsed>
        )}
        {text("backup_to") && (
          <Collapsed title="Separate counts for backups">
            <CountFields of="backups" value={backups} onChange={setBackups} />
          </Collapsed>
        )}
      </Form>
    </Dialog>
  );
}
