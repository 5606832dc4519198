// Converting a VM to a template and back, and deploying VMs from a template.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { createVms, submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas, Vm, Volume } from "../api/types";
import { mebibytes } from "../format";
import { Collapsed } from "../forms/Collapsed";
import { wholeNumber } from "../forms/numbers";
import { SelectField } from "../forms/SelectField";
import { ConfirmAction, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { binder, CheckField, LinesField, TextField } from "../parts/Fields";
import { isLibvirt } from "./devices";
import { destinations } from "./MoveDisks";
import { namesIn } from "./names";

export function ConvertAction({ vm, unavailable }: { vm: Vm; unavailable: string | false }): ReactNode {
  const body: Schemas["TemplateSpec"] = { template: !vm.template };
  return (
    <ConfirmAction
      verb="Convert"
      on={`${vm.name} to ${vm.template ? "a VM" : "a template"}`}
      text={vm.template ? "Convert to VM" : "Convert to template"}
      needs="administer"
      unavailable={unavailable}
      onConfirm={(title) => submit(title, "PUT", path`/v1/vms/${vm.name}/template`, body)}
    >
      {vm.template
        ? `${vm.name} can start again, and its disks can be written. The VMs that were deployed from it do not change.`
        : `As a template, ${vm.name} cannot start, and its disks cannot be written. You can deploy VMs from it, and convert it back.`}
    </ConfirmAction>
  );
}

export function DeployAction({ template }: { template: Vm }): ReactNode {
  return (
    <DialogAction
      verb="Deploy"
      on={`VMs from ${template.name}`}
      needs="administer"
      dialog={(opened) => <Deploy {...opened} template={template} />}
    />
  );
}

const BLANK = {
  vms: "",
  count: "",
  first: "",
  cpus: "",
  memory_mib: "",
  disk_size_mib: "",
  disks_mib: "",
  vlan: "",
  volume: "",
  addressing: "",
  address: "",
  gateway: "",
  dns: "",
  network_config: "",
  user: "",
  ssh_keys: "",
  user_data: "",
};
type Key = keyof typeof BLANK;

function Deploy({ template, ...opened }: Opened & { template: Vm }): ReactNode {
  const volumes = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely).data ?? [];
  const [texts, setTexts] = useState(BLANK);
  const [start, setStart] = useState(false);
  const bind = (key: Key) => binder(texts, setTexts)(key, "");
  const line = (key: Key): string | undefined => texts[key].trim() || undefined;
  // Indentation and the last newline matter in YAML and in scripts.
  const document = (key: Key): string | undefined => line(key) && texts[key];
  const whole = (what: string, key: Key): number | undefined =>
    line(key) ? wholeNumber(what, texts[key]) : undefined;
  const { addressing } = texts;
  const vms = namesIn(texts.vms);
  const body = (): Partial<Schemas["Deployment"]> => ({
    vms,
    count: whole("The count", "count"),
    first: line("count") ? whole("The first number", "first") : undefined,
    cpus: whole("The number of CPUs", "cpus"),
    memory_mib: line("memory_mib"),
    disk_size_mib: line("disk_size_mib"),
    disks_mib: line("disks_mib")
      ?.split(",")
      .map((size) => size.trim()),
    vlan: whole("The VLAN", "vlan"),
    volume: line("volume"),
    ...(addressing === "static" && { address: line("address"), gateway: line("gateway") }),
    ...(addressing === "custom" ? { network_config: document("network_config") } : { dns: line("dns") }),
    user: line("user"),
    ssh_keys: line("ssh_keys"),
    user_data: document("user_data"),
    start,
  });
  const isComplete =
    vms.length > 0 &&
    (addressing !== "static" || line("address")) &&
    (addressing !== "custom" || line("network_config"));
  return (
    <Dialog
      {...opened}
      isDisabled={!isComplete}
      onConfirm={(title) => createVms(title, "POST", path`/v1/vms/${template.name}/deployments`, body())}
    >
      <p>
        {isLibvirt(template)
          ? `${template.name} is a libvirt guest, so the new VMs get no cloud-init settings.`
          : "Each VM gets its name as its host name, and these settings, through cloud-init. The template's settings apply to empty fields."}
      </p>
      <Form>
        <TextField label="Names" isRequired help="Separated by commas." {...bind("vms")} />
        <TextField
          label="Count"
          help={`Optional: create this many for each name, as ${vms[0] ?? "web"}1, ${vms[0] ?? "web"}2 and so on. Those that exist are kept, so a higher count continues a series.`}
          {...bind("count")}
        />
        {line("count") && <TextField label="First number" placeholder="1" {...bind("first")} />}
        <TextField label="CPUs" placeholder={String(template.cpus)} {...bind("cpus")} />
        <TextField
          label="Memory"
          placeholder={mebibytes(template.memory_mib)}
          help="Such as 4G. A number alone means MiB."
          {...bind("memory_mib")}
        />
        <TextField
          label="Size of the first disk"
          help="Optional: it grows to this size, such as 40G."
          {...bind("disk_size_mib")}
        />
        <TextField
          label="Extra disks"
          help="Optional: the sizes of empty disks, separated by commas."
          {...bind("disks_mib")}
        />
        <TextField
          label="VLAN"
          help="Optional: the tag of the first interface, or 0 for none."
          {...bind("vlan")}
        />
        <SelectField
          label="Volume"
          help="Each VM gets its own directory there."
          options={[
            ["", "The template's volume"],
            ...volumes.filter(({ state }) => state === "online").flatMap(destinations),
          ]}
          {...bind("volume")}
        />
        {!isLibvirt(template) && (
          <>
            <SelectField
              label="Network"
              options={[
                ["", "DHCP, or the template's network configuration"],
                ["static", "Static addresses"],
                ["custom", "A complete network configuration"],
              ]}
              {...bind("addressing")}
            />
            {addressing === "static" && (
              <>
                <TextField
                  label="First address"
                  isRequired
                  help="With its prefix, such as 10.0.0.11/24. The other VMs get the following addresses."
                  {...bind("address")}
                />
                <TextField label="Gateway" {...bind("gateway")} />
              </>
            )}
            {addressing === "custom" ? (
              <LinesField
                label="Network configuration"
                rows={6}
                help="In the format of cloud-init. All VMs get the same."
                {...bind("network_config")}
              />
            ) : (
              <TextField
                label="DNS"
                help="Name servers and search domains, separated by commas."
                {...bind("dns")}
              />
            )}
            <TextField label="User" help="The name of the guest's default user." {...bind("user")} />
            <LinesField label="SSH keys" rows={2} help="Public keys, one per line." {...bind("ssh_keys")} />
            <Collapsed title="Advanced">
              <LinesField
                label="User data"
                rows={8}
                help="A #cloud-config document or a script."
                {...bind("user_data")}
              />
            </Collapsed>
          </>
        )}
        <CheckField label="Start the new VMs" value={start} onChange={setStart} />
      </Form>
    </Dialog>
  );
}
