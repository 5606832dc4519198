// The computer account of a network name. A password is kept only in its dialog and in the request's body.
import { Alert, Form } from "@patternfly/react-core";
import { type ReactNode, useRef, useState } from "react";
import { useAttempt } from "../api/attempt";
import type { Failure } from "../api/client";
import { reportFailure } from "../api/orders";
import { CONTROLS } from "../api/remedies";
import { NOTHING, sentence } from "../format";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { CheckField, TextField } from "../parts/Fields";
import { Loaded, Trouble } from "../parts/Loaded";
import { Action, Facts, Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { Restricted } from "../parts/Role";
import { type Membership, useMembership } from "./membership";

export function ActiveDirectory({ name }: { name: string }): ReactNode {
  return (
    <Panel title="Active Directory">
      <Restricted needs="administer">
        <Account name={name} />
      </Restricted>
    </Panel>
  );
}

function Account({ name }: { name: string }): ReactNode {
  const [polled, send] = useMembership(name);
  const [progress, setProgress] = useState<{ title: string; state: "running" | "done" }>();
  const { run, failure } = useAttempt();
  async function control(title: string, verb: string, args?: object): Promise<void> {
    setProgress({ title, state: "running" });
    try {
      await send(verb, args);
      setProgress({ title, state: "done" });
    } catch (error) {
      setProgress(undefined);
      throw error;
    }
  }
  const isAriaDisabled = progress?.state === "running";
  const unavailable = polled.data?.joined === false && "Join the domain first.";
  return (
    <>
      <Loaded from={polled}>{(membership) => <Status {...membership} />}</Loaded>
      <div className="row">
        <DialogAction
          verb="Join"
          on={`the domain of ${name}`}
          isAriaDisabled={isAriaDisabled}
          dialog={(opened) => (
            <JoinDialog
              {...opened}
              isJoined={polled.data?.joined}
              onSend={(args) => control("Join", "join-domain", args)}
            />
          )}
        />
        <DialogAction
          verb="Leave"
          on={`the domain of ${name}`}
          isDanger
          isAriaDisabled={isAriaDisabled}
          unavailable={unavailable}
          dialog={(opened) => (
            <CredentialsDialog
              {...opened}
              isDanger
              effect="This deletes the computer account, its secret and its DNS records. Stop the group's shares first."
              onSend={(args) => control("Leave", "leave-domain", args)}
            />
          )}
        />
        <Action
          verb="Check now"
          on={`on ${name}`}
          isAriaDisabled={isAriaDisabled}
          onClick={() => run(() => control("Check", "check"))}
        />
        <Action
          verb="Change machine password"
          on={`of ${name}`}
          isAriaDisabled={isAriaDisabled}
          unavailable={unavailable}
          onClick={() => run(() => control("Change machine password", "change-password"))}
        />
        <span role="status">{progress && `${progress.title}: ${progress.state}`}</span>
      </div>
      {failure && !progress && <Trouble problem={failure} />}
    </>
  );
}

function Status({ name, domain, joined, workgroup, warnings }: Membership): ReactNode {
  return (
    <>
      <Facts
        of={{
          "DNS name": name,
          Domain: domain ?? "Restart the resource to apply its domain",
          Joined: joined ? "Yes" : "No",
          Workgroup: workgroup ?? NOTHING,
        }}
      />
      {warnings.map((warning, index) => (
        <Alert
          key={index}
          variant="warning"
          isInline
          component="div"
          title={<Prose text={sentence(warning)} />}
        />
      ))}
    </>
  );
}

type DialogProps = Opened & { onSend: (args: object) => Promise<void> };

function JoinDialog({ isJoined, onSend, ...opened }: DialogProps & { isJoined?: boolean }): ReactNode {
  const [ou, setOu] = useState("");
  const [replace, setReplace] = useState(false);
  return (
    <CredentialsDialog
      {...opened}
      isDanger={replace}
      effect={
        isJoined
          ? "The name has already joined. Joining again updates the aliases of its computer account."
          : "This creates the computer account and registers the name in the DNS."
      }
      onSend={(credentials) => onSend({ ...credentials, ou: ou.trim() || undefined, replace })}
    >
      <TextField
        label="Organizational unit"
        help="Optional. Where to create the account, such as Servers/Files or a distinguished name."
        value={ou}
        onChange={setOu}
      />
      <CheckField label={CONTROLS["replace-account"]} value={replace} onChange={setReplace} />
      {replace && (
        <Alert
          role="alert"
          variant="warning"
          isInline
          component="p"
          title="Any other computer that uses this account loses its domain membership."
        />
      )}
    </CredentialsDialog>
  );
}

function CredentialsDialog({
  effect,
  onSend,
  children,
  ...dialog
}: DialogProps & { effect: string; isDanger: boolean; children?: ReactNode }): ReactNode {
  const [user, setUser] = useState("Administrator");
  const [password, setPassword] = useState("");
  const shown = useRef<HTMLParagraphElement>(null);
  const send = (title: string): Promise<void> =>
    onSend({ user: user.trim(), password }).catch((failure: Failure) => {
      // The user may have closed the dialog during the wait.
      if (!shown.current) reportFailure(title, failure);
      throw failure;
    });
  return (
    <Dialog {...dialog} isDisabled={!user.trim() || !password} onConfirm={send}>
      <p ref={shown}>{effect}</p>
      <Form>
        <TextField
          label="User"
          help="A domain user who may manage computer accounts."
          isRequired
          value={user}
          onChange={setUser}
        />
        <TextField
          label="Password"
          type="password"
          autoComplete="new-password"
          isRequired
          value={password}
          onChange={setPassword}
        />
        {children}
      </Form>
    </Dialog>
  );
}
