// A VM's network interfaces and their addresses.
import type { ReactNode } from "react";
import { useRefusal } from "../api/role";
import type { Schemas, Vm } from "../api/types";
import { NOTHING } from "../format";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { List } from "../parts/List";
import { Panel } from "../parts/Page";
import { NicDialog } from "./DeviceDialogs";
import { devicesIn, isLibvirt, nextDevice, type Properties } from "./devices";
import { describeNic, parseNic } from "./NicFields";
import { PendingMark, WHEN_APPLIED } from "./Pending";
import { editVm } from "./requests";

interface Props {
  vm: Vm;
  properties: Properties;
  running?: Schemas["GuestInterface"][];
}

export function Interfaces({ vm, properties, running }: Props): ReactNode {
  const lacksProperties = useRefusal("administer") || isLibvirt(vm);
  const others = devicesIn(Object.keys(properties), "nic").filter(
    (name) => !running?.some((nic) => nic.name === name),
  );
  const rows = [
    ...(running ?? []),
    ...others.map((name) => ({ name, mac: parseNic(properties[name]!).mac, addresses: [] })),
  ];
  const add = (
    <DialogAction
      verb="Add interface"
      on={`to ${vm.name}`}
      needs="administer"
      dialog={(opened) => <NicDialog {...opened} vm={vm} property={nextDevice(vm, properties, "nic")} />}
    />
  );
  return (
    <Panel title="Network interfaces" actions={!isLibvirt(vm) && add}>
      <List
        of="network interfaces"
        rows={rows}
        keyOf={({ name, mac }) => (isLibvirt(vm) ? mac : name)}
        empty={lacksProperties && !running && <p className="subtle">Shown while the VM runs.</p>}
        columns={{
          Name: ({ name }) => (
            <>
              {name}
              <PendingMark vm={vm} property={name} />
            </>
          ),
          Connection: ({ name }) => (properties[name] ? describeNic(parseNic(properties[name])) : NOTHING),
          "MAC address": ({ mac }) => mac || NOTHING,
          "IP addresses": ({ addresses }) => <p>{addresses.join(", ") || NOTHING}</p>,
          Actions: ({ name }) =>
            properties[name] ? <NicActions vm={vm} property={name} value={properties[name]} /> : NOTHING,
        }}
      />
      {running?.some(({ addresses }) => addresses.length === 0) && (
        <p className="subtle">
          An address appears when the guest agent reports it, or after the guest has exchanged packets with
          its node over a bridge.
        </p>
      )}
    </Panel>
  );
}

function NicActions(device: { vm: Vm; property: string; value: string }): ReactNode {
  const { vm, property } = device;
  return (
    <div className="row">
      <DialogAction
        verb="Change"
        on={property}
        needs="administer"
        dialog={(opened) => <NicDialog {...opened} {...device} />}
      />
      <ConfirmAction
        verb="Detach"
        on={property}
        needs="administer"
        isDanger
        onConfirm={(title) => editVm(title, vm, { [property]: null })}
      >
        {vm.name} loses this network connection. {WHEN_APPLIED}
      </ConfirmAction>
    </div>
  );
}
