// API tokens for applications and for csvctl on a workstation.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path, request } from "../api/client";
import { submit } from "../api/orders";
import { EVERY_MS, refresh, usePoll } from "../api/poll";
import type { Role, Schemas } from "../api/types";
import { dateTime } from "../format";
import { Choice, ConfirmAction, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { TextField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { ROLES } from "./Roles";
import { Secret } from "./Secret";

interface Created {
  name: string;
  token: string;
}

export function Tokens(): ReactNode {
  const tokens = usePoll<Schemas["Token"][]>("/v1/tokens", EVERY_MS.rarely);
  const [created, setCreated] = useState<Created>();
  async function revoke(title: string, name: string): Promise<void> {
    await submit(title, "DELETE", path`/v1/tokens/${name}`);
    if (name === created?.name) setCreated(undefined);
  }
  return (
    <Panel
      title="API tokens"
      actions={
        <DialogAction
          verb="Create"
          on="a token"
          dialog={(opened) => <TokenDialog {...opened} onCreated={setCreated} />}
        />
      }
    >
      {created && (
        <Secret
          title={`Secret of ${created.name}`}
          secret={created.token}
          advice="Copy it now. It is not shown again."
          onClose={() => setCreated(undefined)}
        />
      )}
      <Loaded from={tokens}>
        {(rows) => (
          <List
            of="tokens"
            rows={rows}
            keyOf={({ name }) => name}
            empty={
              <Empty title="No tokens">
                Create a token for a script, for Prometheus, or for csvctl on a workstation.
              </Empty>
            }
            columns={{
              Name: ({ name }) => name,
              Role: ({ role }) => role,
              Expires: ({ expires_unix_ms }) => dateTime(expires_unix_ms),
              Actions: ({ name }) => (
                <ConfirmAction verb="Revoke" on={name} isDanger onConfirm={(title) => revoke(title, name)}>
                  Everything that uses this token loses access immediately.
                </ConfirmAction>
              ),
            }}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function TokenDialog({
  onCreated,
  ...opened
}: Opened & { onCreated: (created: Created) => void }): ReactNode {
  const [name, setName] = useState("");
  const [role, setRole] = useState<Role>("read");
  const [lifetime, setLifetime] = useState("90d");
  const spec: Schemas["NewToken"] = { name: name.trim(), role, valid_days: lifetime };
  async function create(): Promise<void> {
    const { token } = await request<Schemas["Credential"]>("POST", "/v1/tokens", spec);
    onCreated({ name: spec.name, token });
    refresh();
  }
  return (
    <Dialog {...opened} isDisabled={!spec.name} onConfirm={create}>
      <Form>
        <TextField label="Name" isRequired help="Letters, digits, - and _." value={name} onChange={setName} />
        <Choice label="Role" value={role} onChange={setRole} options={ROLES} />
        <TextField label="Valid for" help="At least one day." value={lifetime} onChange={setLifetime} />
      </Form>
    </Dialog>
  );
}
