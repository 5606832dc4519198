// The OpenID Connect provider.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import type { Schemas } from "../api/types";
import { ConfirmAction, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { TextField } from "../parts/Fields";
import { Facts, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { PemField } from "./PemField";
import { putWeb, type Web } from "./webSettings";

type Oidc = Schemas["Oidc"];

const DISABLED: Oidc = { issuer: "", client_id: "", client_secret: "" };

export function SingleSignOn({ web }: { web: Web }): ReactNode {
  return (
    <Panel
      title="Single sign-on"
      actions={
        <>
          <DialogAction
            verb="Set up"
            on="single sign-on"
            dialog={(opened) => <ProviderDialog {...opened} web={web} />}
          />
          {web.oidc_issuer && (
            <ConfirmAction
              verb="Turn off"
              on="single sign-on"
              isDanger
              onConfirm={(title) => putWeb(title, { oidc: DISABLED })}
            >
              Users then need an account on the nodes, or a token. The client secret is deleted.
            </ConfirmAction>
          )}
        </>
      }
    >
      {web.oidc_issuer ? (
        <Facts of={{ Issuer: web.oidc_issuer }} />
      ) : (
        <Empty title="No provider">
          Set up an OpenID Connect provider, then <a href="#/cluster/access">assign roles</a> to its groups.
        </Empty>
      )}
    </Panel>
  );
}

function ProviderDialog({ web, ...opened }: Opened & { web: Web }): ReactNode {
  const [oidc, setOidc] = useState<Oidc>({ ...DISABLED, issuer: web.oidc_issuer ?? "" });
  const field = (key: keyof Oidc) => ({
    value: oidc[key] ?? "",
    onChange: (text: string) =>
      setOidc((before) => ({ ...before, [key]: key in DISABLED ? text.trim() : text || undefined })),
  });
  return (
    <Dialog
      {...opened}
      isDisabled={!oidc.issuer || !oidc.client_id || !oidc.client_secret}
      onConfirm={(title) => putWeb(title, { oidc })}
    >
      <Prose
        text={`Register \`https://${location.hostname}:${web.port}/auth/callback\` as the client's redirect URI.`}
      />
      {web.oidc_issuer && (
        <p>This replaces the provider's whole configuration, so enter every value again.</p>
      )}
      <Form>
        <TextField label="Issuer URL" isRequired {...field("issuer")} />
        <TextField label="Client ID" isRequired {...field("client_id")} />
        <TextField
          label="Client secret"
          isRequired
          type="password"
          autoComplete="new-password"
          {...field("client_secret")}
        />
        <TextField label="Scope" placeholder="openid profile groups" {...field("scope")} />
        <TextField label="Groups claim" placeholder="groups" {...field("groups_claim")} />
        <PemField label="CA certificate, if the nodes do not trust the provider" {...field("ca_pem")} />
      </Form>
    </Dialog>
  );
}
