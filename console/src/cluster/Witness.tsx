// The disk or host that breaks a tie between nodes.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { request } from "../api/client";
import { submit } from "../api/orders";
import { refresh } from "../api/poll";
import { CONTROLS } from "../api/remedies";
import type { JoinToken, Lun, Schemas } from "../api/types";
import { ConfirmAction, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { CheckField, TextField } from "../parts/Fields";
import { Trouble } from "../parts/Loaded";
import { LunChoice } from "../parts/LunChoice";
import { Facts, Panel } from "../parts/Page";
import { Secret } from "./Secret";

interface Invitation {
  secret: string;
  advice: string;
}

export function Witness({ quorum }: { quorum: Schemas["QuorumStatus"] }): ReactNode {
  const [invitation, invite] = useState<Invitation>();
  const exists = quorum.witness !== "none";
  const adding = {
    on: "as witness",
    needs: "administer",
    unavailable: exists && "Remove the current witness first.",
  } as const;
  const remove = (title: string) =>
    submit(title, "PUT", "/v1/quorum", { witness_disk: "" }).then(() => invite(undefined));
  return (
    <Panel
      title="Witness"
      actions={
        <>
          <DialogAction verb="Use a disk" {...adding} dialog={(opened) => <DiskDialog {...opened} />} />
          <DialogAction
            verb="Use a host"
            {...adding}
            dialog={(opened) => <HostDialog {...opened} onInvite={invite} />}
          />
          {exists && (
            <ConfirmAction verb="Remove" on="the witness" needs="administer" isDanger onConfirm={remove}>
              Without a witness, a cluster with an even number of nodes can lose quorum when half of them
              fail.
            </ConfirmAction>
          )}
        </>
      }
    >
      {invitation && (
        <Secret title="Command for the witness" {...invitation} onClose={() => invite(undefined)} />
      )}
      {exists ? (
        <Facts of={{ Witness: quorum.witness, ...(quorum.witness_at && { "Held by": quorum.witness_at }) }} />
      ) : (
        <Empty title="No witness">
          A witness breaks the tie in a cluster with an even number of nodes. Use a small shared LUN or an
          extra host.
        </Empty>
      )}
      {quorum.witness_problem && (
        <Trouble
          problem={{ detail: quorum.witness_problem, next: "Check this node's paths to the witness LUN." }}
        />
      )}
    </Panel>
  );
}

function DiskDialog(opened: Opened): ReactNode {
  const [lun, setLun] = useState<Lun>();
  const [name, setName] = useState("witness");
  const [force, setForce] = useState(false);
  async function create(title: string, { device, node }: Lun): Promise<void> {
    const spec: Schemas["NewDiskWitness"] = { device, lun_node: node, name: name.trim(), force };
    await submit(title, "POST", "/v1/quorum/disk-witness", spec);
  }
  return (
    <Dialog {...opened} isDanger isDisabled={!lun} onConfirm={(title) => lun && create(title, lun)}>
      <p>The LUN is overwritten. It needs at least 129 MiB and persistent reservations.</p>
      <Form>
        <LunChoice chosen={lun} allowsUsed={force} onChoose={setLun} />
        <CheckField label={CONTROLS.overwrite} value={force} onChange={setForce} />
        <TextField
          label="Name"
          help="Its key in [local.luns] of csv.toml, on nodes that list their LUNs."
          value={name}
          onChange={setName}
        />
      </Form>
    </Dialog>
  );
}

function HostDialog({
  onInvite,
  ...opened
}: Opened & { onInvite: (invitation: Invitation) => void }): ReactNode {
  const [address, setAddress] = useState("");
  const [name, setName] = useState("witness");
  const spec: Schemas["NewWitnessNode"] = { address: address.trim(), name: name.trim() };
  async function create(): Promise<void> {
    const { join_token } = await request<JoinToken>("POST", "/v1/quorum/witness-node", spec);
    const advice = `On that host, set \`node = "${spec.name}"\` and \`addr = "${spec.address}"\` in csv.toml, start \`csvd --witness\`, and run this within an hour:`;
    onInvite({ secret: `csvctl cluster join ${join_token}`, advice });
    refresh();
  }
  return (
    <Dialog {...opened} isDisabled={!spec.address || !spec.name} onConfirm={create}>
      <p>A witness node only votes. It needs the csvfs package, but no storage connection.</p>
      <Form>
        <TextField label="IP address" isRequired value={address} onChange={setAddress} />
        <TextField label="Name" isRequired value={name} onChange={setName} />
      </Form>
    </Dialog>
  );
}
