// Asks for any verb and its arguments. Library types do not declare their verbs, so one can also be typed.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import type { Schemas } from "../api/types";
import { parseObject } from "../forms/json";
import { SelectField } from "../forms/SelectField";
import { Dialog } from "../parts/Dialog";
import { LinesField, TextField } from "../parts/Fields";

interface Props {
  resource: string;
  verbs: Schemas["Verb"][];
  onRun: (verb: string, args?: object) => Promise<void>;
  onClose: () => void;
}

export function VerbDialog({ resource, verbs, onRun, onClose }: Props): ReactNode {
  const [chosen, setChosen] = useState(verbs[0]?.name ?? "");
  const [typed, setTyped] = useState("");
  const [args, setArgs] = useState("");
  const verb = chosen || typed.trim();
  const [user, setUser] = useState("");
  const [password, setPassword] = useState("");
  const takesPassword = chosen === "set-user";
  const takesUser = takesPassword || chosen === "remove-user";
  const argumentsOf = (): object | undefined =>
    takesUser
      ? { user: user.trim(), ...(takesPassword && { password }) }
      : parseObject("the arguments", args);
  return (
    <Dialog
      verb="Run"
      on={`a verb on ${resource}`}
      isDisabled={!verb || (takesUser && !user.trim()) || (takesPassword && !password)}
      onConfirm={() => onRun(verb, argumentsOf())}
      onClose={onClose}
    >
      <Form>
        {verbs.length > 0 && (
          <SelectField
            label="Verb"
            help={verbs.find(({ name }) => name === chosen)?.help}
            options={[...verbs.map(({ name }) => name), ["", "Another verb"]]}
            value={chosen}
            onChange={setChosen}
          />
        )}
        {!chosen && (
          <TextField
            label="Verb name"
            help="See the documentation of the type."
            isRequired
            value={typed}
            onChange={setTyped}
          />
        )}
        {takesUser ? (
          <TextField label="User" isRequired value={user} onChange={setUser} />
        ) : (
          <LinesField
            label="Arguments"
            help='Empty, or a JSON object such as {"user": "anna"}.'
            rows={3}
            value={args}
            onChange={setArgs}
          />
        )}
        {takesPassword && (
          <TextField
            label="Password"
            type="password"
            autoComplete="new-password"
            isRequired
            value={password}
            onChange={setPassword}
          />
        )}
      </Form>
    </Dialog>
  );
}
