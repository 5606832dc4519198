// Where the cluster sends its alerts.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { Conditional } from "../api/client";
import { changedFields, useInitial } from "../api/edits";
import { order, submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { NOTHING } from "../format";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { Empty } from "../parts/Empty";
import { CheckField, TextField } from "../parts/Fields";
import { Loaded } from "../parts/Loaded";
import { Action, Facts, Panel } from "../parts/Page";

type Notifications = Schemas["Notifications"];

/** The rest of such a URL may be a password or a token. */
const hostOf = (url?: string | null): string => url?.match(/^\w+:\/\/(?:[^/?#]*@)?([^/?#]*)/)?.[1] ?? NOTHING;

export function Recipients(): ReactNode {
  const polled = usePoll<Notifications>("/v1/notifications", EVERY_MS.rarely);
  const isSet = Boolean(polled.data?.mail || polled.data?.webhook);
  return (
    <Loaded from={polled}>
      {(saved) => (
        <Panel
          title="Alert recipients"
          actions={
            <>
              <DialogAction
                verb="Set"
                on="alert recipients"
                dialog={(opened) => <RecipientsDialog {...opened} saved={saved} />}
              />
              <Action
                verb="Send a test"
                on="alert"
                unavailable={!isSet && "Set a recipient first."}
                onClick={() => order("Send a test alert", "POST", "/v1/notifications/test")}
              />
            </>
          }
        >
          {isSet ? (
            <Facts
              of={{
                "Mail to": saved.mail?.to.join(", ") ?? NOTHING,
                "Mail server": hostOf(saved.mail?.server_url),
                Webhook: hostOf(saved.webhook),
                "Report redirected I/O after":
                  saved.redirected_after_s == null ? "Default" : `${saved.redirected_after_s} s`,
              }}
            />
          ) : (
            <Empty title="No recipients">
              Set a mail server or a webhook to be notified when a node, volume or VM fails.
            </Empty>
          )}
        </Panel>
      )}
    </Loaded>
  );
}

function RecipientsDialog({ saved: polled, ...opened }: Opened & { saved: Notifications }): ReactNode {
  const saved = useInitial(polled);
  const [sendsMail, setSendsMail] = useState(Boolean(saved.mail));
  const [server, setServer] = useState(saved.mail?.server_url ?? "");
  const [from, setFrom] = useState(saved.mail?.from ?? "");
  const [to, setTo] = useState(saved.mail?.to.join(", ") ?? "");
  const [webhook, setWebhook] = useState(saved.webhook ?? "");
  const [delay, setDelay] = useState(saved.redirected_after_s == null ? "" : `${saved.redirected_after_s}s`);
  const spec: Notifications = {
    mail: sendsMail ? { server_url: server, from, to: [to] } : null,
    webhook: webhook.trim() || null,
    redirected_after_s: delay.trim() || null,
  };
  const patch = changedFields(useInitial(spec), spec);
  // The mail settings are replaced as a whole.
  const edit = new Conditional(patch, patch.mail && saved.revision);
  return (
    <Dialog {...opened} onConfirm={(title) => submit(title, "PATCH", "/v1/notifications", edit)}>
      <Form>
        <CheckField label="Send mail" value={sendsMail} onChange={setSendsMail} />
        {sendsMail && (
          <>
            <TextField
              label="Mail server"
              help="smtp://HOST, smtps://USER:PASSWORD@HOST, or smtp://USER:PASSWORD@HOST:587 for STARTTLS."
              value={server}
              onChange={setServer}
            />
            <TextField label="Sender address" value={from} onChange={setFrom} />
            <TextField
              label="Recipient addresses"
              help="Separate addresses with commas."
              value={to}
              onChange={setTo}
            />
          </>
        )}
        <TextField
          label="Webhook URL"
          help="Alerts are posted there as JSON. Leave empty for none."
          value={webhook}
          onChange={setWebhook}
        />
        <TextField label="Report redirected I/O after" placeholder="5min" value={delay} onChange={setDelay} />
      </Form>
    </Dialog>
  );
}
