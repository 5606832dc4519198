// Adds a resource to a group, or edits one. It sends only what the user has changed.
import { Form, FormSection, Spinner, TextInput } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { Conditional, path, query } from "../api/client";
import { useInitial } from "../api/edits";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Group, Resource, Schemas } from "../api/types";
import { Collapsed } from "../forms/Collapsed";
import type { PropertyEdits } from "../forms/properties";
import { PropertyFields } from "../forms/PropertyFields";
import { type PolicyEdits, ResourcePolicyFields } from "../forms/ResourcePolicyFields";
import { NameRows, Rows } from "../forms/Rows";
import { SelectField } from "../forms/SelectField";
import { Dialog } from "../parts/Dialog";
import { CheckField, TextField } from "../parts/Fields";
import { Trouble } from "../parts/Loaded";
import { DependsField } from "./DependsField";
import { useType } from "./queries";
import { TypeField } from "./TypeField";

type Edits = Omit<Schemas["ResourceSpec"], "properties" | "policy"> & {
  properties: PropertyEdits;
  policy: PolicyEdits;
};

interface Props {
  group: string;
  resource?: Resource;
  onClose: () => void;
}

interface FieldsProps {
  resource?: Resource;
  edits: Edits;
  edit: (more: Partial<Edits>) => void;
}

export function ResourceDialog({ group, resource, onClose }: Props): ReactNode {
  const [typedName, setName] = useState("");
  const [edits, setEdits] = useState<Edits>({
    group: resource ? undefined : group,
    properties: {},
    policy: {},
  });
  const edit = (more: Partial<Edits>): void => setEdits({ ...edits, ...more });
  const name = resource?.name ?? typedName.trim();
  const kind = resource?.kind ?? edits.kind;
  const verb = resource ? "Save" : "Add";
  const revision = useInitial(resource?.revision);
  // Lists are replaced as a whole.
  const edited = new Conditional(
    { ...edits, checkpoints: edits.checkpoints?.filter(Boolean) },
    edits.checkpoints || edits.possible ? revision : undefined,
  );
  const save = (): Promise<unknown> =>
    submit(`${verb} ${name}`, "PUT", path`/v1/resources/${name}` + query({ exists: !!resource }), edited);
  return (
    <Dialog
      verb={verb}
      on={resource ? `changes to ${name}` : `a resource to ${group}`}
      isDisabled={!name || !kind}
      onConfirm={save}
      onClose={onClose}
    >
      <Form>
        {!resource && (
          <>
            <TextField label="Resource name" isRequired value={typedName} onChange={setName} />
            <TypeField onChange={(to) => to !== kind && edit({ kind: to, properties: {} })} />
            <CheckField
              label="Start with the group"
              help="If the group is online, the resource starts immediately."
              value={edits.online ?? true}
              onChange={(online) => edit({ online })}
            />
          </>
        )}
        {kind && <Properties key={kind} kind={kind} resource={resource} edits={edits} edit={edit} />}
        <FormSection title="Dependencies and policies" titleElement="h2">
          <DependsField
            group={edits.group ?? group}
            name={name}
            value={edits.depends ?? resource?.depends ?? ""}
            onChange={(depends) => edit({ depends })}
          />
          <Collapsed title="Restarts and health checks">
            <ResourcePolicyFields
              saved={resource?.policy}
              edits={edits.policy}
              onChange={(policy) => edit({ policy })}
            />
          </Collapsed>
          <Collapsed title="Placement and checkpoints">
            <Placement resource={resource} edits={edits} edit={edit} />
          </Collapsed>
        </FormSection>
      </Form>
    </Dialog>
  );
}

/** The saved properties stay editable even if this node lacks the type's agent. */
function Properties({ kind, resource, edits, edit }: FieldsProps & { kind: string }): ReactNode {
  const { data, failure } = useType(kind);
  if (!data && !failure) return <Spinner size="lg" aria-label="Loading" />;
  return (
    <>
      {failure && <Trouble problem={failure} />}
      <PropertyFields
        type={data}
        saved={resource}
        edits={edits.properties}
        onChange={(properties) => edit({ properties })}
      />
    </>
  );
}

function Placement({ resource, edits, edit }: FieldsProps): ReactNode {
  const groups = usePoll<Group[]>(resource && "/v1/groups", EVERY_MS.rarely).data ?? [];
  return (
    <>
      {resource && (
        <SelectField
          label="Group"
          help="Only an offline resource without dependents can change its group."
          options={groups.map(({ name }) => name)}
          value={edits.group ?? resource.group}
          onChange={(group) => edit({ group })}
        />
      )}
      <NameRows
        label="Possible owners"
        item="possible owner"
        from="/v1/nodes"
        help="The group runs only on these nodes. Add none to allow all."
        value={edits.possible ?? resource?.possible ?? []}
        onChange={(possible) => edit({ possible })}
      />
      <Rows<string>
        label="Checkpoints"
        item="checkpoint"
        next=""
        help="Files (absolute paths) and kernel settings (sysctl:NAME) that follow the resource to the next node."
        value={edits.checkpoints ?? resource?.checkpoints.map(({ path }) => path) ?? []}
        onChange={(checkpoints) => edit({ checkpoints })}
      >
        {(value, label, set) => <TextInput aria-label={label} value={value} onChange={(_, to) => set(to)} />}
      </Rows>
    </>
  );
}
