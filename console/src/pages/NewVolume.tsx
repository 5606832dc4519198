// Making a volume by steps: the LUN, a name, a last look.
import { Alert, Form, Wizard, WizardStep } from "@patternfly/react-core";
import { useState } from "react";
import { useAttempt } from "../api/attempt";
import { complete } from "../api/orders";
import { useRehearsal } from "../api/rehearsal";
import { CONTROLS } from "../api/remedies";
import type { FileSystem, Lun, Schemas } from "../api/types";
import { bytes } from "../format";
import { SelectField } from "../forms/SelectField";
import { CheckField, TextField } from "../parts/Fields";
import { Trouble } from "../parts/Loaded";
import { LunChoice } from "../parts/LunChoice";
import { Facts, Page, Panel } from "../parts/Page";
import { Restricted } from "../parts/Role";

/** The empty choice leaves it to the API, which knows the feature level and the smallest LUN for XFS. */
const FILE_SYSTEMS: Record<FileSystem | "", string> = { "": "XFS if possible", xfs: "XFS", ext4: "ext4" };

const leave = () => location.assign("#/volumes");

async function create(volume: Schemas["NewVolume"]): Promise<void> {
  const page = location.hash;
  await complete(`Create ${volume.name}`, "POST", "/v1/volumes", volume);
  if (location.hash === page) leave();
}

export function NewVolume() {
  return (
    <Page title="Create a volume">
      <Panel>
        <Restricted needs="administer">
          <Steps />
        </Restricted>
      </Panel>
    </Page>
  );
}

function Steps() {
  const { run, isBusy, failure, clear } = useAttempt();
  const [force, setForce] = useState(false);
  const [isUnfenced, setUnfenced] = useState(false);
  const [hasPool, setHasPool] = useState(false);
  const [lun, setLun] = useState<Lun>();
  const [name, setName] = useState("");
  const [fs, setFs] = useState<FileSystem | "">("");
  const format = lun && {
    lun: lun.device,
    lun_node: lun.node,
    fs: fs || undefined,
    force,
    xfs_exchange: hasPool && fs === "xfs",
  };
  const { isAccepted, refusal } = useRehearsal(format && name ? { volume: { name, format } } : undefined);
  const make = (): void =>
    void run(() => format && create({ name, format: { ...format, without_reservations: isUnfenced } }));

  return (
    <Wizard navAriaLabel="Steps" shouldFocusContent onClose={leave} onSave={make} onStepChange={clear}>
      <WizardStep id="lun" name="LUN" footer={{ isNextDisabled: !lun }}>
        <div className="stack">
          <LunChoice chosen={lun} allowsUsed={force} onChoose={setLun} />
          <CheckField label={CONTROLS.overwrite} value={force} onChange={setForce} />
        </div>
      </WizardStep>
      <WizardStep id="details" name="Details" isDisabled={!lun} footer={{ isNextDisabled: !isAccepted }}>
        <Form isWidthLimited onSubmit={(event) => event.preventDefault()}>
          <TextField label="Name" isRequired value={name} onChange={(text) => setName(text.trim())} />
          {refusal && <Trouble problem={refusal} />}
          <SelectField
            label="File system"
            help="Only XFS has snapshots. For a LUN too small for XFS, the default is ext4."
            value={fs}
            options={Object.entries(FILE_SYSTEMS)}
            onChange={(to) => setFs(to as FileSystem | "")}
          />
          {fs === "xfs" && (
            <CheckField
              label="Keep zeroed blocks ready for first writes"
              help="Needs Linux 6.10 or later on all nodes."
              value={hasPool}
              onChange={setHasPool}
            />
          )}
        </Form>
      </WizardStep>
      <WizardStep
        id="review"
        name="Review"
        isDisabled={!isAccepted}
        footer={{ nextButtonText: "Format and add", isNextDisabled: isBusy }}
      >
        {lun && (
          <div className="stack">
            <Facts
              of={{
                Name: name,
                LUN: `${lun.device} on ${lun.node}`,
                Size: bytes(lun.size_bytes),
                "File system": FILE_SYSTEMS[fs],
              }}
            />
            <Alert
              variant="warning"
              isInline
              component="p"
              title={`${lun.device} will be formatted, and all data on it will be lost.`}
            />
            {(isUnfenced || failure?.detail.includes("--without-reservations")) && (
              <CheckField
                label={CONTROLS["without-reservations"]}
                help="Nothing can then stop a hung node from writing to it, which can destroy the volume."
                value={isUnfenced}
                onChange={setUnfenced}
              />
            )}
            {failure && <Trouble problem={failure} />}
          </div>
        )}
      </WizardStep>
    </Wizard>
  );
}
