// What a type adds to a resource's page: the status fields, actions and links of its manifest, and its verbs.
import { Alert, AlertActionCloseButton, CodeBlock, CodeBlockCode } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { useAttempt } from "../api/attempt";
import { path, request } from "../api/client";
import { EVERY_MS, refresh, usePoll } from "../api/poll";
import type { Resource, Schemas } from "../api/types";
import { NOTHING } from "../format";
import type { ResourceType } from "../forms/properties";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { Loaded, Trouble } from "../parts/Loaded";
import { Action, Facts, Panel } from "../parts/Page";
import { VerbDialog } from "./VerbDialog";

function valueText(value: unknown): string {
  if (value == null) return NOTHING;
  if (typeof value === "boolean") return value ? "Yes" : "No";
  return typeof value === "string" ? value : JSON.stringify(value, null, 2);
}

export function TypePanel({ resource, type }: { resource: Resource; type: ResourceType }): ReactNode {
  const [reply, setReply] = useState<{ title: string; output: unknown }>();
  const { run, isBusy, failure } = useAttempt();
  const { label, status = [], actions = [], links = [] } = type.manifest ?? {};
  const common = { on: `on ${resource.name}`, unavailable: !resource.node && "Start its group first." };
  async function control(title: string, verb: string, args?: object): Promise<void> {
    setReply(undefined);
    const { output } = await request<Schemas["Output"]>(
      "POST",
      path`/v1/resources/${resource.name}/control`,
      { verb, arguments: args },
    );
    setReply({ title, output });
    refresh();
  }
  return (
    <Panel title={label || type.name}>
      {status.length > 0 ? <Status resource={resource} fields={status} /> : <p>{type.help}</p>}
      <div className="row">
        {actions.map((action, index) => {
          const button = { ...common, verb: action.label, needs: action.role ?? "administer" };
          const send = (): Promise<void> => control(action.label, action.verb, action.arguments);
          return action.confirm ? (
            <ConfirmAction key={index} {...button} onConfirm={send}>
              {action.confirm}
            </ConfirmAction>
          ) : (
            <Action key={index} {...button} isAriaDisabled={isBusy} onClick={() => run(send)} />
          );
        })}
        <DialogAction
          {...common}
          verb="Run a verb"
          needs="administer"
          dialog={({ onClose }) => (
            <VerbDialog
              resource={resource.name}
              verbs={type.verbs}
              onRun={(verb, args) => control(verb, verb, args)}
              onClose={onClose}
            />
          )}
        />
        {links
          .filter(({ url }) => /^https?:\/\//i.test(url))
          .map(({ label, url }, index) => (
            <a key={index} href={url} target="_blank" rel="noopener noreferrer">
              {label || url}
            </a>
          ))}
      </div>
      {failure && !reply && <Trouble problem={failure} />}
      {reply && (
        <Alert
          role="alert"
          variant="success"
          isInline
          component="p"
          title={`${reply.title}: done`}
          actionClose={<AlertActionCloseButton onClose={() => setReply(undefined)} />}
        >
          {reply.output != null && (
            <CodeBlock>
              <CodeBlockCode>{valueText(reply.output)}</CodeBlockCode>
            </CodeBlock>
          )}
        </Alert>
      )}
    </Panel>
  );
}

function Status({ resource, fields }: { resource: Resource; fields: Schemas["ManifestField"][] }): ReactNode {
  const isOnline = resource.state === "online";
  const polled = usePoll<{ output: Record<string, unknown> }>(
    isOnline ? path`/v1/resources/${resource.name}/status` : undefined,
    EVERY_MS.list,
  );
  if (!isOnline) return <p className="subtle">The status is shown while the resource is online.</p>;
  return (
    <Loaded from={polled}>
      {({ output }) => (
        <Facts
          of={Object.fromEntries(
            fields.map(({ name, label, help }) => [
              label || name,
              <>
                {valueText(output[name])}
                {help && <p className="subtle">{help}</p>}
              </>,
            ]),
          )}
        />
      )}
    </Loaded>
  );
}
