// A VM's network interfaces and their addresses.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { usePoll } from "../api/poll";
import type { Schemas, Vm, VmNic } from "../api/types";
import { NOTHING } from "../format";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { whileAway } from "./away";
import { CardDialog, NicDialog } from "./DeviceDialogs";
import { devicesEveryMs, devicesIn, isLibvirt, nextDevice, type Properties } from "./devices";
import { LINKS, parseNic } from "./NicFields";
import { PendingMark, WHEN_APPLIED } from "./Pending";
import { editVm } from "./requests";

interface Props {
  vm: Vm;
  properties: Properties;
  running?: Schemas["GuestInterface"][];
}

interface Row {
  name: string;
  configured?: VmNic;
  running?: Schemas["GuestInterface"];
}

function rowsOf({ vm, properties, running = [] }: Props, nics: VmNic[]): Row[] {
  // libvirt names a running interface after its tap device, so only the position identifies it.
  if (isLibvirt(vm) && running.length === nics.length)
    return nics.map((configured, index) => ({ name: configured.name, configured, running: running[index] }));
  const listed = [...nics, ...running].map(({ name }) => name);
  const names = new Set([...listed, ...devicesIn(Object.keys(properties), "nic")]);
  return [...names].map((name) => ({
    name,
    configured: nics.find((nic) => nic.name === name),
    running: running.find((nic) => nic.name === name),
  }));
}

function connectionOf(vm: Vm, nic?: VmNic, value?: string): string {
  if (!nic) return value ? LINKS[parseNic(value).link] : NOTHING;
  if (isLibvirt(vm)) return nic.bridge ?? NOTHING;
  return nic.bridge ? `Bridge ${nic.bridge}` : LINKS.user;
}

export function Interfaces(props: Props): ReactNode {
  const { vm, properties, running } = props;
  const polled = usePoll<VmNic[]>(path`/v1/vms/${vm.name}/nics`, devicesEveryMs(vm));
  const add = (
    <DialogAction
      verb="Add interface"
      on={`to ${vm.name}`}
      needs="administer"
      unavailable={whileAway(vm)}
      dialog={(opened) => <NicDialog {...opened} vm={vm} property={nextDevice(vm, properties, "nic")} />}
    />
  );
  return (
    <Panel title="Network interfaces" actions={!isLibvirt(vm) && add}>
      <Loaded from={polled}>
        {(nics) => (
          <List
            of="network interfaces"
            rows={rowsOf(props, nics)}
            keyOf={({ name }) => name}
            columns={{
              Name: ({ name }) => (
                <>
                  {name}
                  <PendingMark vm={vm} property={name} />
                </>
              ),
              Connection: ({ name, configured }) => connectionOf(vm, configured, properties[name]),
              VLAN: ({ configured }) => configured?.vlan ?? NOTHING,
              Model: ({ configured }) => configured?.model || NOTHING,
              "MAC address": ({ name, configured, running }) =>
                running?.mac || configured?.mac || parseNic(properties[name] ?? "").mac || NOTHING,
              "IP addresses": ({ running }) => <p>{running?.addresses.join(", ") || NOTHING}</p>,
              Actions: ({ name, configured }) => {
                if (isLibvirt(vm)) return configured ? <CardAction vm={vm} nic={configured} /> : NOTHING;
                return properties[name] ? (
                  <NicActions vm={vm} property={name} value={properties[name]} />
                ) : (
                  NOTHING
                );
              },
            }}
          />
        )}
      </Loaded>
      {running?.some(({ addresses }) => addresses.length === 0) && (
        <p className="subtle">
          An address appears when the guest agent reports it, or after the guest has exchanged packets with
          its node over a bridge.
        </p>
      )}
    </Panel>
  );
}

function CardAction({ vm, nic }: { vm: Vm; nic: VmNic }): ReactNode {
  return (
    <DialogAction
      verb="Change"
      on={nic.name}
      needs="administer"
      unavailable={whileAway(vm)}
      dialog={(opened) => <CardDialog {...opened} vm={vm} nic={nic} />}
    />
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
        unavailable={whileAway(vm)}
        dialog={(opened) => <NicDialog {...opened} {...device} />}
      />
      <ConfirmAction
        verb="Detach"
        on={property}
        needs="administer"
        unavailable={whileAway(vm)}
        isDanger
        onConfirm={(title) => editVm(title, vm, { [property]: null })}
      >
        {vm.name} loses this network connection. {WHEN_APPLIED}
      </ConfirmAction>
    </div>
  );
}
