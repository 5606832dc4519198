// The dialog that imports a running libvirt guest.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { complete } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Group, Schemas } from "../api/types";
import { Choice, Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";

/** `node` is the one that serves the console. */
export function ImportVm({ node, ...opened }: Opened & { node?: string }): ReactNode {
  const [typed, setTyped] = useState("");
  const [group, setGroup] = useState("");
  const groups = usePoll<Group[]>("/v1/groups", EVERY_MS.rarely).data ?? [];
  const local = groups.filter((group) => group.online && group.node === node).map(({ name }) => [name, name]);
  const domain = typed.trim();
  const body: Schemas["VmImport"] = { group: group || undefined };
  return (
    <Dialog
      {...opened}
      isDisabled={!domain}
      onConfirm={() => complete(`Import ${domain}`, "POST", path`/v1/vms/${domain}/import`, body)}
    >
      <p>
        The guest must be running on {node ?? "this node"}, with its disks on a volume. It keeps running and
        gains failover. For a guest on another node, open the console at that node's address.
      </p>
      <Form>
        <TextField label="Name in libvirt" isRequired value={typed} onChange={setTyped} />
        <Choice
          label="Group"
          value={group}
          onChange={setGroup}
          options={{ "": "A new group with the guest's name", ...Object.fromEntries(local) }}
        />
      </Form>
    </Dialog>
  );
}
