// Moves VMs from this site to their first site.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import { CONTROLS } from "../api/remedies";
import type { Schemas, Site, Vm } from "../api/types";
import { TrustField } from "../backups/TrustField";
import { Collapsed } from "../forms/Collapsed";
import { VmPicker } from "../forms/VmPicker";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { binder, type FieldProps, TextField } from "../parts/Fields";
import { countedVms, someOf } from "../vms/names";
import { namesAt, RETURNABLE } from "./places";

interface Props {
  site: Site;
  /** Those that are selected at first. */
  vms: string[];
}

export function FailbackAction({
  on,
  verb = "Fail back",
  ...props
}: Props & { on: string; verb?: string }): ReactNode {
  return (
    <DialogAction
      verb={verb}
      on={on}
      needs="administer"
      dialog={(opened) => <Failback {...opened} {...props} />}
    />
  );
}

/** Without brackets, the end of an IPv6 address would be taken for a volume. */
const typed = (host: string): string => (host.includes(":") ? `[${host}]` : host);

function Failback({ site, vms, ...opened }: Opened & Props): ReactNode {
  const [edits, setEdits] = useState({ to: typed(site.failback_to ?? ""), vms, trust: false });
  const bind = binder(edits, setEdits);
  const guests = namesAt(site, ...RETURNABLE);
  const body: Schemas["SiteFailback"] = { ...edits, to: edits.to.trim() };
  const others = <OtherVms site={site} {...bind<string[]>("vms", [])} />;
  return (
    <Dialog
      {...opened}
      isDanger
      // Without VMs, the API would return all.
      isDisabled={!body.to || edits.vms.length === 0}
      onConfirm={(title) => submit(title, "POST", "/v1/site-failbacks", body)}
    >
      <p>
        Each VM&apos;s changes are sent while it runs. It then shuts down, starts at the first site with all
        its writes, and is removed here. If its old disks there have writes that were never replicated, a held
        snapshot keeps those.
      </p>
      <Form>
        <TextField
          label={CONTROLS["choose-host"]}
          isRequired
          help="A host of that cluster that every node reaches with SSH. With HOST:VOLUME, all files go to that volume instead of their original ones."
          {...bind("to", "")}
        />
        {guests.length > 0 ? (
          <>
            <VmPicker label="VMs that have failed over" vms={guests} {...bind<string[]>("vms", [])} />
            <Collapsed title="Other VMs of this site">{others}</Collapsed>
          </>
        ) : (
          others
        )}
        <Collapsed title="Advanced">
          <TrustField {...bind("trust", false)} />
        </Collapsed>
      </Form>
      <p role="status">
        {edits.vms.length > 0
          ? `${countedVms(edits.vms.length)} to move: ${someOf(edits.vms)}.`
          : "No VM is selected."}
      </p>
    </Dialog>
  );
}

function OtherVms({ site, ...field }: Omit<FieldProps<string[]>, "label"> & { site: Site }): ReactNode {
  const all = usePoll<Vm[]>("/v1/vms", EVERY_MS.rarely).data ?? [];
  const excluded = new Set(site.vms.filter(({ place }) => place !== "here").map(({ vm }) => vm));
  const vms = all.map(({ name }) => name).filter((name) => !excluded.has(name));
  return <VmPicker label="VMs that were created here" vms={vms} {...field} />;
}
