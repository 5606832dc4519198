// The wizard that creates a VM.
import { Alert, Form, Wizard, WizardStep } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { useAttempt } from "../api/attempt";
import { path } from "../api/client";
import { order } from "../api/orders";
import { useRehearsal, type Verdict } from "../api/rehearsal";
import type { Schemas } from "../api/types";
import { FilePicker } from "../files/FilePicker";
import { Choice } from "../parts/Dialog";
import { CheckField, TextField } from "../parts/Fields";
import { Trouble } from "../parts/Loaded";
import { Facts, Page, Panel } from "../parts/Page";
import { Restricted } from "../parts/Role";
import { cdValue, type Properties } from "./devices";
import { DiskFields, type DiskForm, useDiskForm } from "./DiskFields";
import { HardwareFields, hasScreen } from "./HardwareFields";
import { useNameError } from "./names";
import { DEFAULT_NIC, describeNic, type NicChoice, NicFields, nicValue } from "./NicFields";
import { createVm, imageRehearsal } from "./requests";

interface Draft {
  name: string;
  hardware: Properties;
  iso: string;
  nic: NicChoice;
  starts: boolean;
}

const DEFAULTS: Draft = {
  name: "",
  hardware: { cpus: "2", memory_mib: "2G", vnc: "socket", firmware: "bios" },
  iso: "",
  nic: DEFAULT_NIC,
  starts: true,
};

/** The API refuses a VM with nothing to boot from, and the first step has no disk yet. */
const BOOT_STAND_IN: Properties = { kernel: "/vmlinuz" };

export function NewVm(): ReactNode {
  return (
    <Page title="Create a virtual machine">
      <Panel>
        <Restricted needs="administer">
          <Steps />
        </Restricted>
      </Panel>
    </Page>
  );
}

function propertiesOf({ hardware, iso, nic }: Draft, disk: DiskForm): Properties {
  const properties: Properties = { ...hardware, disk: disk.value };
  // The firmware tries disks in order, so the ISO boots only until the disk is bootable.
  if (iso.trim()) properties.disk1 = cdValue(iso.trim());
  if (nic.link !== "none") properties.nic = nicValue(nic);
  return properties;
}

async function create(draft: Draft, disk: DiskForm): Promise<void> {
  const { name, starts } = draft;
  const wizard = location.hash;
  await createVm(name, propertiesOf(draft, disk), disk);
  if (starts) await order(`Start ${name}`, "POST", path`/v1/vms/${name}/start`);
  if (location.hash === wizard) location.assign(path`#/vms/${name}`);
}

function Steps(): ReactNode {
  const [draft, setDraft] = useState(DEFAULTS);
  const edit = (edits: Partial<Draft>): void => setDraft((earlier) => ({ ...earlier, ...edits }));
  const editHardware = (edits: Properties): void => edit({ hardware: { ...draft.hardware, ...edits } });
  const name = draft.name.trim();
  const disk = useDiskForm(`${name}.img`);
  const { run, isBusy, failure, clear } = useAttempt();
  const nameError = useNameError(name);
  // Each step is checked with the ones before it.
  const vm = (properties: Properties): Schemas["Rehearsal"] => ({ vm: { name, spec: { properties } } });
  const details = useRehearsal(name && !nameError ? vm({ ...draft.hardware, ...BOOT_STAND_IN }) : undefined);
  const image = useRehearsal(
    details.isAccepted && disk.isComplete
      ? (imageRehearsal(disk) ?? vm({ ...draft.hardware, disk: disk.value }))
      : undefined,
  );
  const whole = useRehearsal(image.isAccepted ? vm(propertiesOf(draft, disk)) : undefined);
  // The VM appears in the lists while it is being created.
  const hasName = isBusy || details.isAccepted;
  const isIncomplete = !isBusy && !image.isAccepted;
  const isRefused = !isBusy && !!whole.refusal;
  const problem = isRefused ? whole.refusal : failure;
  return (
    <Wizard
      navAriaLabel="Steps"
      shouldFocusContent
      onClose={() => location.assign("#/vms")}
      onStepChange={clear}
      onSave={() => void run(() => create({ ...draft, name }, disk))}
    >
      <WizardStep id="details" name="Details" isDisabled={isBusy} footer={{ isNextDisabled: !hasName }}>
        <StepForm verdict={details}>
          <TextField
            label="Name"
            isRequired
            error={nameError}
            value={draft.name}
            onChange={(name) => edit({ name })}
          />
          <HardwareFields values={draft.hardware} onChange={editHardware} />
          <Choice<string>
            label="Firmware"
            value={draft.hardware.firmware!}
            options={{ bios: "BIOS", uefi: "UEFI" }}
            onChange={(firmware) => editHardware({ firmware })}
          />
        </StepForm>
      </WizardStep>
      <WizardStep
        id="disk"
        name="Disk"
        isDisabled={!hasName || isBusy}
        footer={{ isNextDisabled: isIncomplete }}
      >
        <StepForm verdict={image}>
          <DiskFields disk={disk} />
        </StepForm>
      </WizardStep>
      <WizardStep id="installation" name="Installation" isDisabled={isIncomplete || isBusy}>
        <StepForm verdict={whole}>
          <p>
            The VM boots from this image until a system is installed on its disk. Leave it empty if the disk
            already has one.
          </p>
          <FilePicker label="ISO image" value={draft.iso} onChange={(iso) => edit({ iso })} />
        </StepForm>
      </WizardStep>
      <WizardStep id="network" name="Network" isDisabled={isIncomplete || isBusy}>
        <StepForm verdict={whole}>
          <NicFields nic={draft.nic} onChange={(nic) => edit({ nic })} />
        </StepForm>
      </WizardStep>
      <WizardStep
        id="review"
        name="Review"
        isDisabled={isIncomplete}
        footer={{
          nextButtonText: "Create",
          isNextDisabled: isBusy || isRefused,
          isBackDisabled: isBusy,
          isCancelHidden: isBusy,
        }}
      >
        <div className="stack">
          <Review draft={draft} disk={disk} />
          {isBusy ? (
            <Alert
              role="status"
              variant="info"
              isInline
              component="p"
              title="Creating the VM. Keep this tab open until its disk is ready."
            />
          ) : (
            <CheckField label="Start the VM" value={draft.starts} onChange={(starts) => edit({ starts })} />
          )}
          {problem && <Trouble problem={problem} />}
        </div>
      </WizardStep>
    </Wizard>
  );
}

function StepForm({ verdict, children }: { verdict: Verdict; children: ReactNode }): ReactNode {
  return (
    <Form isWidthLimited onSubmit={(event) => event.preventDefault()}>
      {children}
      {verdict.refusal && <Trouble problem={verdict.refusal} />}
    </Form>
  );
}

function Review({ draft: { name, hardware, iso, nic }, disk }: { draft: Draft; disk: DiskForm }): ReactNode {
  return (
    <div className="stack wide">
      <Facts
        of={{
          Name: name,
          CPUs: hardware.cpus,
          Memory: hardware.memory_mib,
          Firmware: hardware.firmware?.toUpperCase(),
          Screen: hasScreen(hardware.vnc) ? "Yes" : "No",
          Network: describeNic(nic),
          Disk: disk.source === "new" ? `${disk.path} (new, ${disk.size})` : disk.path,
          "ISO image": iso || "None",
        }}
      />
      {disk.source === "new" && !iso && (
        <Alert
          variant="warning"
          isInline
          component="p"
          title="With an empty disk and no ISO image, the VM has nothing to boot."
        />
      )}
    </div>
  );
}
