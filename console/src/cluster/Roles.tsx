// The role that each group of users has.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { request } from "../api/client";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Role, Schemas } from "../api/types";
import { Choice, ConfirmAction, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { TextField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";

type Assigned = Schemas["Web"]["roles"];

export const ROLES: Record<Role, string> = {
  read: "Read: view the cluster",
  operate: "Operate: also start, stop, move, drain and use VM screens",
  administer: "Administer: equivalent to root on all nodes",
};

/** The API replaces all roles, so they are read again to keep other administrators' changes. */
async function assign(title: string, group: string, role?: Role): Promise<void> {
  const { roles } = await request<Schemas["Web"]>("GET", "/v1/web");
  await submit(title, "PUT", "/v1/web", { roles: { ...roles, [group]: role } });
}

export function Roles(): ReactNode {
  const web = usePoll<Schemas["Web"]>("/v1/web", EVERY_MS.rarely);
  return (
    <Panel
      title="Roles"
      actions={<DialogAction verb="Assign" on="a role" dialog={(opened) => <RoleDialog {...opened} />} />}
    >
      <Loaded from={web}>{({ roles }) => <Assignments roles={roles} />}</Loaded>
    </Panel>
  );
}

function Assignments({ roles }: { roles: Assigned }): ReactNode {
  return (
    <List
      of="roles"
      rows={Object.entries(roles)}
      keyOf={([group]) => group}
      empty={
        <Empty title="No roles">Assign a role to a group of users so that its members can sign in.</Empty>
      }
      columns={{
        "User group": ([group]) => group,
        Role: ([, role]) => ROLES[role],
        Actions: ([group, role]) => (
          <div className="row">
            <DialogAction
              verb="Change"
              on={`the role of ${group}`}
              dialog={(opened) => <RoleDialog {...opened} saved={{ group, role }} />}
            />
            <ConfirmAction
              verb="Remove"
              on={`the role of ${group}`}
              isDanger
              onConfirm={(title) => assign(title, group)}
            >
              Members of {group} lose this role. If it is your own, you may be unable to sign in again.
            </ConfirmAction>
          </div>
        ),
      }}
    />
  );
}

function RoleDialog({ saved, ...opened }: Opened & { saved?: { group: string; role: Role } }): ReactNode {
  const [group, setGroup] = useState(saved?.group ?? "");
  const [role, setRole] = useState<Role>(saved?.role ?? "read");
  return (
    <Dialog
      {...opened}
      isDisabled={!group.trim()}
      onConfirm={(title) => assign(title, saved?.group ?? group.trim(), role)}
    >
      <Form>
        {!saved && (
          <TextField
            label="User group"
            help="A group on the nodes, or oidc:NAME for a group at the single sign-on provider."
            value={group}
            onChange={setGroup}
          />
        )}
        <Choice label="Role" value={role} onChange={setRole} options={ROLES} />
      </Form>
    </Dialog>
  );
}
