// Creates a group, or edits its policy.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { submit } from "../api/orders";
import type { Group, Schemas } from "../api/types";
import { GroupPolicyFields } from "../forms/GroupPolicyFields";
import { Dialog } from "../parts/Dialog";
import { TextField } from "../parts/Fields";

export function GroupDialog({ group, onClose }: { group?: Group; onClose: () => void }): ReactNode {
  const [typedName, setName] = useState("");
  const [edits, setEdits] = useState<Schemas["GroupSpec"]>({});
  const name = group?.name ?? typedName.trim();
  const verb = group ? "Save" : "Create";
  async function save(): Promise<void> {
    await submit(`${verb} ${name}`, "PUT", path`/v1/groups/${name}` + query({ exists: !!group }), edits);
    if (!group) location.assign(path`#/groups/${name}`);
  }
  return (
    <Dialog
      verb={verb}
      on={group ? `changes to ${name}` : "a group"}
      isDisabled={!name}
      onConfirm={save}
      onClose={onClose}
    >
      <Form>
        {!group && <TextField label="Group name" isRequired value={typedName} onChange={setName} />}
        <GroupPolicyFields saved={group} edits={edits} onChange={setEdits} />
      </Form>
    </Dialog>
  );
}
