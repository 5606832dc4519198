// One resource of any type.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import { useRefusal } from "../api/role";
import type { Schemas } from "../api/types";
import { dateTime, NOTHING } from "../format";
import { durationText, retryText } from "../forms/policy";
import { instanceLabel, instances, type ResourceType, savedNames, sections } from "../forms/properties";
import { EventList } from "../parts/EventList";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Facts, Page, Panel } from "../parts/Page";
import { Restricted } from "../parts/Role";
import { StateOf } from "../parts/State";
import { ActiveDirectory } from "./ActiveDirectory";
import { Backends } from "./Backends";
import { providers } from "./layout";
import { Links } from "./Links";
import { Output } from "./Output";
import { useResources, useType } from "./queries";
import { ResourceActions } from "./ResourceActions";
import { TypePanel } from "./TypePanel";

const VM_TYPES = ["VirtualMachine", "LibvirtDomain"];

interface Props {
  resource: Schemas["Resource"];
  type?: ResourceType;
}

export function Resource({ name }: { name: string }): ReactNode {
  const polled = usePoll<Schemas["Resource"]>(path`/v1/resources/${name}`, EVERY_MS.one);
  return (
    <Page title={`Resource ${name}`} actions={polled.data && <ResourceActions resource={polled.data} />}>
      <Loaded from={polled}>{(resource) => <Details resource={resource} />}</Loaded>
    </Page>
  );
}

function Details({ resource }: Props): ReactNode {
  const polled = useType(resource.kind);
  const hasOutput = !useRefusal("administer") && resource.kind === "GenericApplication" && resource.node;
  return (
    <>
      <Summary resource={resource} />
      {resource.kind === "LoadBalancer" && <Backends name={resource.name} />}
      {resource.kind === "NetworkName" && resource.state === "online" && resource.properties.domain && (
        <ActiveDirectory name={resource.name} />
      )}
      {hasOutput && <Output resource={resource} />}
      <Loaded from={polled}>{(type) => <TypePanel resource={resource} type={type} />}</Loaded>
      <Panel title="Properties">
        <Restricted needs="administer">
          <Properties resource={resource} type={polled.data} />
        </Restricted>
      </Panel>
      <Policy resource={resource} type={polled.data} />
      {resource.checkpoints.length > 0 && (
        <Panel title="Checkpoints">
          <List
            of="checkpoints"
            rows={resource.checkpoints}
            keyOf={({ path }) => path}
            columns={{
              Path: ({ path }) => <p>{path}</p>,
              "Saved by": ({ saved_by }) => saved_by ?? "Not saved yet",
            }}
          />
        </Panel>
      )}
      <Panel title="Latest events">
        <EventList limit={5} subject={resource.name} />
      </Panel>
    </>
  );
}

function Summary({ resource }: Props): ReactNode {
  const siblings = useResources(resource.group).data ?? [];
  const dependents = siblings.filter(({ needs }) =>
    providers(needs).some(({ name }) => name === resource.name),
  );
  return (
    <Panel>
      <Facts
        of={{
          State: <StateOf it={resource} />,
          Node: resource.node ?? NOTHING,
          Group: <Links to="groups" names={[resource.group]} />,
          Type: <Links to="types" names={[resource.kind]} />,
          Since: dateTime(resource.since_unix_ms),
          "Depends on": resource.depends || NOTHING,
          Dependents: <Links to="resources" names={dependents.map(({ name }) => name)} />,
          ...(VM_TYPES.includes(resource.kind) && {
            "Virtual machine": <Links to="vms" names={[resource.name]} />,
          }),
        }}
      />
    </Panel>
  );
}

function Properties({ resource, type }: Props): ReactNode {
  const rows = sections(type, resource)
    .flatMap(({ fields }) => fields)
    .flatMap((field) => instances(field, savedNames(resource)).map((name) => ({ field, name })));
  return (
    <List
      of="properties"
      rows={rows}
      keyOf={({ name }) => name}
      empty={<p className="subtle">No property is set. Select Edit to change the defaults.</p>}
      columns={{
        Property: ({ field, name }) => instanceLabel(field, name),
        Value: ({ name }) => <p>{resource.properties[name] ?? resource.secrets[name]}</p>,
        Description: ({ field }) => <p className="subtle">{field.help}</p>,
      }}
    />
  );
}

function Policy({ resource: { policy, possible, online }, type }: Props): ReactNode {
  return (
    <Panel title="Policy">
      <Facts
        of={{
          "Starts with the group": online ? "Yes" : "No",
          "Possible owners": possible.join(", ") || "All nodes",
          "Restart threshold": `${policy.restart_threshold} in ${durationText(policy.restart_period_ms)}`,
          "Restart delay": durationText(policy.restart_delay_ms),
          "Retry after": retryText(policy.retry_after_ms),
          "Affects the group": policy.affects_group ? "Yes" : "No",
          "Basic check interval": durationText(policy.looks_alive_ms ?? type?.looks_alive_ms),
          "Thorough check interval": durationText(policy.is_alive_ms ?? type?.is_alive_ms),
          "Pending timeout": durationText(policy.pending_timeout_ms),
          "Deadlock timeout": durationText(policy.deadlock_timeout_ms),
          "Separate monitor": policy.separate_monitor ? "Yes" : "No",
        }}
      />
    </Panel>
  );
}
