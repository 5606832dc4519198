// Making a volume by steps: the LUN, a name, a last look.
import { Alert, Form, Wizard, WizardStep } from "@patternfly/react-core";
import { useState } from "react";
import { useAttempt } from "../api/attempt";
import { path } from "../api/client";
import { complete, submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { FileSystem, Lun, Volume, VolumeSpec } from "../api/types";
import { bytes } from "../format";
import { SelectField } from "../forms/SelectField";
import { CheckField, TextField } from "../parts/Fields";
import { Trouble } from "../parts/Loaded";
import { LunChoice } from "../parts/LunChoice";
import { Facts, Page, Panel } from "../parts/Page";
import { Restricted } from "../parts/Role";
import { takenNames } from "../volumes/names";

/** The empty choice leaves it to the API, which knows the feature level and the smallest LUN for XFS. */
const FILE_SYSTEMS: Record<FileSystem | "", string> = { "": "XFS if possible", xfs: "XFS", ext4: "ext4" };

const leave = () => location.assign("#/volumes");

async function create(
  name: string,
  lun: Lun,
  fs: FileSystem | "",
  options: { force: boolean; xfs_exchange: boolean; without_reservations: boolean },
) {
  const spec: VolumeSpec = { lun: lun.device, lun_node: lun.node, fs: fs || undefined };
  const page = location.hash;
  // Only this route takes options. The PUT then finds the label and adds the volume.
  if (Object.values(options).includes(true)) {
    await complete(`Format ${lun.device}`, "POST", path`/v1/volumes/${name}/format`, { ...spec, ...options });
  }
  await submit(`Create ${name}`, "PUT", path`/v1/volumes/${name}`, spec);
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
  const { run, isBusy, failure } = useAttempt();
  const [force, setForce] = useState(false);
  const [isUnfenced, setUnfenced] = useState(false);
  const [hasPool, setHasPool] = useState(false);
  const [lun, setLun] = useState<Lun>();
  const [name, setName] = useState("");
  const [fs, setFs] = useState<FileSystem | "">("");
  // A PUT with the name of an existing volume would succeed, and make nothing.
  const isTaken = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely)
    .data?.flatMap(takenNames)
    .some((taken) => taken.toLowerCase() === name.toLowerCase());
  const isComplete = lun && name && !isTaken;
  const make = () =>
    void run(
      () =>
        lun &&
        create(name, lun, fs, {
          force,
          xfs_exchange: hasPool && fs === "xfs",
          without_reservations: isUnfenced,
        }),
    );

  return (
    <Wizard navAriaLabel="Steps" shouldFocusContent onClose={leave} onSave={make}>
      <WizardStep id="lun" name="LUN" footer={{ isNextDisabled: !lun }}>
        <div className="stack">
          <LunChoice chosen={lun} allowsUsed={force} onChoose={setLun} />
          <CheckField label="Overwrite a LUN that has data" value={force} onChange={setForce} />
        </div>
      </WizardStep>
      <WizardStep id="details" name="Details" isDisabled={!lun} footer={{ isNextDisabled: !isComplete }}>
        <Form isWidthLimited onSubmit={(event) => event.preventDefault()}>
          <TextField label="Name" isRequired value={name} onChange={(text) => setName(text.trim())} />
          {isTaken && (
            <Trouble problem={{ detail: `volume ${name} already exists`, next: "Choose another name." }} />
          )}
          <SelectField
            label="File system"
            help="Only XFS has snapshots, from feature level 6. Below that level, and for a LUN too small for XFS, the default is ext4."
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
        isDisabled={!isComplete}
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
                label="Accept a LUN without reservations"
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
