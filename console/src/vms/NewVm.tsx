// The wizard that creates a VM.
import { Alert, Form, Wizard, WizardStep } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { useAttempt } from "../api/attempt";
import { path } from "../api/client";
import { order } from "../api/orders";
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
import { createVm } from "./requests";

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

async function create({ name, hardware, iso, nic, starts }: Draft, disk: DiskForm): Promise<void> {
  const wizard = location.hash;
  const properties: Properties = { ...hardware, disk: disk.value };
  // The firmware tries disks in order, so the ISO boots only until the disk is bootable.
  if (iso.trim()) properties.disk1 = cdValue(iso.trim());
  if (nic.link !== "none") properties.nic = nicValue(nic);
  await createVm(name, properties, disk);
  if (starts) await order(`Start ${name}`, "POST", path`/v1/vms/${name}/start`);
  if (location.hash === wizard) location.assign(path`#/vms/${name}`);
}

function Steps(): ReactNode {
  const [draft, setDraft] = useState(DEFAULTS);
  const edit = (edits: Partial<Draft>): void => setDraft((earlier) => ({ ...earlier, ...edits }));
  const editHardware = (edits: Properties): void => edit({ hardware: { ...draft.hardware, ...edits } });
  const name = draft.name.trim();
  const disk = useDiskForm(`${name}.img`);
  const { run, isBusy, failure } = useAttempt();
  const nameError = useNameError(name);
  // The VM appears in the lists while it is being created.
  const hasName = isBusy || (!!name && !nameError);
  const isIncomplete = !hasName || !disk.isComplete;
  return (
    <Wizard
      navAriaLabel="Steps"
      shouldFocusContent
      onClose={() => location.assign("#/vms")}
      onSave={() => void run(() => create({ ...draft, name }, disk))}
    >
      <WizardStep id="details" name="Details" isDisabled={isBusy} footer={{ isNextDisabled: !hasName }}>
        <StepForm>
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
        <StepForm>
          <DiskFields disk={disk} />
        </StepForm>
      </WizardStep>
      <WizardStep id="installation" name="Installation" isDisabled={isIncomplete || isBusy}>
        <StepForm>
          <p>
            The VM boots from this image until a system is installed on its disk. Leave it empty if the disk
            already has one.
          </p>
          <FilePicker label="ISO image" value={draft.iso} onChange={(iso) => edit({ iso })} />
        </StepForm>
      </WizardStep>
      <WizardStep id="network" name="Network" isDisabled={isIncomplete || isBusy}>
        <StepForm>
          <NicFields nic={draft.nic} onChange={(nic) => edit({ nic })} />
        </StepForm>
      </WizardStep>
      <WizardStep
        id="review"
        name="Review"
        isDisabled={isIncomplete}
        footer={{
          nextButtonText: "Create",
          isNextDisabled: isBusy,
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
          {failure && <Trouble problem={failure} />}
        </div>
      </WizardStep>
    </Wizard>
  );
}

function StepForm({ children }: { children: ReactNode }): ReactNode {
  return (
    <Form isWidthLimited onSubmit={(event) => event.preventDefault()}>
      {children}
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
