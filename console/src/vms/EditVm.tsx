// The dialog that edits a VM's properties.
import { ExpandableSection, Form, FormSection } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Resource, Schemas, Vm } from "../api/types";
import type { PropertyEdits } from "../forms/properties";
import { PropertyFields } from "../forms/PropertyFields";
import { Dialog, type Opened } from "../parts/Dialog";
import { Loaded } from "../parts/Loaded";
import { isLibvirt } from "./devices";
import { HardwareFields, hasScreen } from "./HardwareFields";
import { WHEN_APPLIED } from "./Pending";
import { editVm } from "./requests";

export function EditVm({ vm, ...opened }: Opened & { vm: Vm }): ReactNode {
  const [edits, setEdits] = useState<PropertyEdits>({});
  const resource = usePoll<Resource>(path`/v1/resources/${vm.name}`, EVERY_MS.rarely);
  const Fields = isLibvirt(vm) ? AllFields : BuiltInFields;
  return (
    <Dialog
      {...opened}
      verb="Save"
      title={`Edit ${vm.name}`}
      isDisabled={Object.keys(edits).length === 0}
      onConfirm={(title) => editVm(title, vm, edits)}
    >
      <p>
        {isLibvirt(vm)
          ? "These are the cluster's settings. Change memory, CPUs, disks and network interfaces on the VM's page, and other hardware in libvirt."
          : WHEN_APPLIED}
      </p>
      <Loaded from={resource}>
        {(saved) => (
          <Form>
            <Fields vm={vm} saved={saved} edits={edits} onChange={setEdits} />
          </Form>
        )}
      </Loaded>
    </Dialog>
  );
}

interface FieldsProps {
  vm: Vm;
  saved: Resource;
  edits: PropertyEdits;
  onChange: (edits: PropertyEdits) => void;
}

function BuiltInFields(props: FieldsProps): ReactNode {
  const {
    vm,
    saved: { properties },
    edits,
    onChange,
  } = props;
  return (
    <>
      <HardwareFields
        values={{ cpus: String(vm.cpus), memory_mib: String(vm.memory_mib), ...properties, ...edits }}
        screen={hasScreen(properties.vnc) ? properties.vnc : undefined}
        onChange={(more) => onChange({ ...edits, ...more })}
      />
      <ExpandableSection toggleText="More properties">
        <FormSection>
          <AllFields {...props} omit={["cpus", "memory_mib", "guest_agent"]} />
        </FormSection>
      </ExpandableSection>
    </>
  );
}

function AllFields({ vm, ...fields }: FieldsProps & { omit?: string[] }): ReactNode {
  const polled = usePoll<Schemas["ResourceType"]>(path`/v1/types/${vm.kind}`, EVERY_MS.rarely);
  return <Loaded from={polled}>{(type) => <PropertyFields type={type} {...fields} />}</Loaded>;
}
