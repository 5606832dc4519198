// Signing in by password, by the provider of OpenID Connect, or by token.
import { Button, Card, CardBody, Form, FormGroup, TextInput } from "@patternfly/react-core";
import { type FormEvent, useState } from "react";
import { type Failure, request } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import { Trouble } from "../parts/Loaded";

export function SignIn({ why, onSignedIn }: { why?: Failure; onSignedIn: () => void }) {
  const methods = usePoll<{ oidc: boolean }>("/auth/methods", EVERY_MS.rarely);
  const [byToken, setByToken] = useState(false);
  const [failure, setFailure] = useState(why);
  const [isBusy, setBusy] = useState(false);

  function submit(event: FormEvent<HTMLFormElement>) {
    event.preventDefault();
    if (isBusy) return;
    setBusy(true);
    setFailure(undefined);
    const fields = Object.fromEntries(new FormData(event.currentTarget));
    void request("POST", byToken ? "/auth/token" : "/auth/password", fields)
      .then(onSignedIn, setFailure)
      .finally(() => setBusy(false));
  }

  return (
    <main className="alone">
      <h1 className="row">
        <img src="icon.svg" alt="" width={36} /> Cluster Shared Volumes
      </h1>
      <Card>
        <CardBody>
          <Form onSubmit={submit} noValidate={false}>
            {failure && <Trouble problem={failure} />}
            {byToken ? (
              <Field name="token" label="Token" type="password" autoComplete="off" autoFocus />
            ) : (
              <>
                <Field name="user" label="User name" type="text" autoComplete="username" autoFocus />
                <Field name="password" label="Password" type="password" autoComplete="current-password" />
              </>
            )}
            <Button type="submit" isBlock isLoading={isBusy}>
              Sign in
            </Button>
            {methods.data?.oidc && (
              <Button component="a" href="auth/oidc" variant="secondary" isBlock>
                Use single sign-on
              </Button>
            )}
            <Button variant="link" onClick={() => setByToken(!byToken)}>
              {byToken ? "Use a password" : "Use a token"}
            </Button>
          </Form>
        </CardBody>
      </Card>
    </main>
  );
}

interface FieldProps {
  name: string;
  label: string;
  type: "text" | "password";
  autoComplete: string;
  autoFocus?: boolean;
}

function Field({ label, ...input }: FieldProps) {
  const [value, setValue] = useState("");
  return (
    <FormGroup label={label} fieldId={input.name}>
      <TextInput
        id={input.name}
        isRequired
        autoCapitalize="none"
        value={value}
        onChange={(_, text) => setValue(text)}
        {...input}
      />
    </FormGroup>
  );
}
