// The role that each group of users has.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { Conditional, Failure, request } from "../api/client";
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

const setRole = (title: string, group: string, role: Role | null, revision?: number): Promise<unknown> =>
  submit(title, "PUT", "/v1/web", new Conditional({ role_edits: { [group]: role } }, revision));

/** Replacing a role by mistake could lock every administrator out. */
async function assign(title: string, group: string, role: Role): Promise<unknown> {
  const { roles, revision } = await request<Schemas["Web"]>("GET", "/v1/web");
  if (Object.hasOwn(roles, group) && roles[group] !== role)
    throw new Failure(
      409,
      `${group} already has the role ${roles[group]}`,
      "To replace it, select Change in its row.",
    );
  return setRole(title, group, role, revision);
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
              onConfirm={(title) => setRole(title, group, null)}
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
  const [role, choose] = useState<Role>(saved?.role ?? "read");
  return (
    <Dialog
      {...opened}
      isDisabled={!group.trim()}
      onConfirm={(title) => (saved ? setRole(title, saved.group, role) : assign(title, group.trim(), role))}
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
        <Choice label="Role" value={role} onChange={choose} options={ROLES} />
      </Form>
    </Dialog>
  );
}
