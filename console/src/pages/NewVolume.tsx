// Making a volume by steps: the LUN, a name, a last look.
import { Alert, Form, FormGroup, Radio, TextInput, Wizard, WizardStep } from "@patternfly/react-core";
import { useState } from "react";
import { path } from "../api/client";
import { order } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { FileSystem, Lun, Volume, VolumeSpec } from "../api/types";
import { bytes } from "../format";
import { Choice } from "../parts/Dialog";
import { Loaded, Trouble } from "../parts/Loaded";
import { Facts, Page, Panel } from "../parts/Page";

const leave = () => location.assign("#/volumes");

export function NewVolume() {
  const [lun, setLun] = useState<Lun>();
  const [name, setName] = useState("");
  const [fs, setFs] = useState<FileSystem>("ext4");
  // A PUT with the name of an existing volume would succeed, and make nothing.
  const isTaken = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely).data?.some(
    (volume) => volume.name.toLowerCase() === name.toLowerCase(),
  );
  const isComplete = lun && name && !isTaken;

  async function make() {
    const spec: VolumeSpec = { lun: lun?.device, lun_node: lun?.node, fs };
    if (await order(`Create ${name}`, "PUT", path`/v1/volumes/${name}`, spec)) leave();
  }

  return (
    <Page title="Create a volume">
      <Panel>
        <Wizard navAriaLabel="Steps" shouldFocusContent onClose={leave} onSave={make}>
          <WizardStep id="lun" name="LUN" footer={{ isNextDisabled: !lun }}>
            <Luns chosen={lun} onChoose={setLun} />
          </WizardStep>
          <WizardStep id="details" name="Details" isDisabled={!lun} footer={{ isNextDisabled: !isComplete }}>
            <Form isWidthLimited onSubmit={(event) => event.preventDefault()}>
              <FormGroup label="Name" fieldId="name">
                <TextInput id="name" isRequired value={name} onChange={(_, text) => setName(text.trim())} />
              </FormGroup>
              {isTaken && (
                <Trouble
                  problem={{ detail: `volume ${name} already exists`, next: "Choose another name." }}
                />
              )}
              <Choice
                label="File system"
                value={fs}
                onChange={setFs}
                options={{ ext4: "ext4", xfs: "XFS" }}
              />
            </Form>
          </WizardStep>
          <WizardStep
            id="review"
            name="Review"
            isDisabled={!isComplete}
            footer={{ nextButtonText: "Format and add" }}
          >
            {lun && (
              <div className="stack">
                <Facts
                  of={{
                    Name: name,
                    LUN: `${lun.device} on ${lun.node}`,
                    Size: bytes(lun.size_bytes),
                    "File system": fs,
                  }}
                />
                <Alert
                  variant="warning"
                  isInline
                  component="p"
                  title={`${lun.device} will be formatted, and all data on it will be lost.`}
                />
              </div>
            )}
          </WizardStep>
        </Wizard>
      </Panel>
    </Page>
  );
}

function Luns({ chosen, onChoose }: { chosen?: Lun; onChoose: (lun: Lun) => void }) {
  const polled = usePoll<Lun[]>("/v1/luns", EVERY_MS.rarely);
  return (
    <Loaded from={polled}>
      {(luns) => (
        <div className="stack" role="radiogroup" aria-label="LUN">
          <p>
            {luns.some((lun) => !lun.used_by)
              ? "Choose an empty LUN that the other nodes see too."
              : "This node sees no empty LUN. Present one to all nodes, and it appears here."}
          </p>
          {luns.map((lun) => (
            <Radio
              key={lun.device}
              id={lun.device}
              name="lun"
              label={`${lun.device}, ${bytes(lun.size_bytes)}`}
              description={[lun.about, lun.used_by ? `in use: ${lun.used_by}` : "empty"]
                .filter(Boolean)
                .join("; ")}
              isDisabled={Boolean(lun.used_by)}
              isChecked={chosen?.device === lun.device && chosen.node === lun.node}
              onChange={() => onChoose(lun)}
            />
          ))}
        </div>
      )}
    </Loaded>
  );
}
