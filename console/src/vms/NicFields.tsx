// The form fields for a network interface.
import type { ReactNode } from "react";
import type { VmNic } from "../api/types";
import { SelectField } from "../forms/SelectField";
import { Choice } from "../parts/Dialog";
import { TextField } from "../parts/Fields";

export const LINKS = { user: "NAT (outbound only)", tap: "Bridge", none: "No network" };
const MODELS = ["virtio", "e1000", "e1000e", "rtl8139", "vmxnet3"];

/** The settings that the interfaces of built-in and libvirt VMs have in common. */
export interface Card {
  vlan: string;
  model: string;
}

export interface NicChoice extends Card {
  link: keyof typeof LINKS;
  bridge: string;
  mac: string;
}

/** NAT works on every node without preparation. */
export const DEFAULT_NIC: NicChoice = { link: "user", bridge: "br0", mac: "", vlan: "", model: "virtio" };

export const cardOf = ({ vlan, model }: VmNic): Card => ({ vlan: String(vlan ?? ""), model });

export function nicValue({ link, bridge, mac, vlan, model }: NicChoice): string {
  if (link === "none") return link;
  const parts = [
    link,
    link === "tap" && `bridge=${bridge}`,
    link === "tap" && Number(vlan) !== 0 && `vlan=${vlan.trim()}`,
    mac.trim() && `mac=${mac}`,
    model !== DEFAULT_NIC.model && `model=${model}`,
  ];
  return parts.filter(Boolean).join(",");
}

export function parseNic(value: string): NicChoice {
  const [link, ...parts] = value.trim().split(",");
  return { ...DEFAULT_NIC, ...Object.fromEntries(parts.map((part) => part.split("="))), link };
}

export const describeNic = ({ link, bridge, vlan }: NicChoice): string =>
  link === "tap" ? `Bridge ${bridge}${Number(vlan) ? `, VLAN ${vlan}` : ""}` : LINKS[link];

export function NicFields({
  nic,
  onChange,
}: {
  nic: NicChoice;
  onChange: (nic: NicChoice) => void;
}): ReactNode {
  return (
    <>
      <Choice
        label="Connection"
        value={nic.link}
        options={LINKS}
        onChange={(link) => onChange({ ...nic, link })}
      />
      {nic.link === "tap" && (
        <TextField
          label="Bridge name"
          isRequired
          help="It must exist on every node that may run the VM."
          value={nic.bridge}
          onChange={(bridge) => onChange({ ...nic, bridge })}
        />
      )}
      {nic.link !== "none" && (
        <TextField
          label="MAC address"
          help="Leave it empty for a generated address that is the same on every node."
          value={nic.mac}
          onChange={(mac) => onChange({ ...nic, mac })}
        />
      )}
      {nic.link !== "none" && <CardFields card={nic} hasVlan={nic.link === "tap"} onChange={onChange} />}
    </>
  );
}

export function CardFields<T extends Card>({
  card,
  hasVlan,
  onChange,
}: {
  card: T;
  hasVlan: boolean;
  onChange: (card: T) => void;
}): ReactNode {
  return (
    <>
      {hasVlan && (
        <TextField
          label="VLAN tag"
          help="1 to 4094, or empty for none. The bridge must be VLAN-aware."
          value={card.vlan}
          onChange={(vlan) => onChange({ ...card, vlan })}
        />
      )}
      <SelectField
        label="Model"
        help="virtio is the fastest. The others are for guests without its driver."
        value={card.model}
        options={MODELS}
        onChange={(model) => onChange({ ...card, model })}
      />
    </>
  );
}
