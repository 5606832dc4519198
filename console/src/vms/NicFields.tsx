// The form fields for a network interface.
import type { ReactNode } from "react";
import { Choice } from "../parts/Dialog";
import { TextField } from "../parts/Fields";

export const LINKS = { user: "NAT (outbound only)", tap: "Bridge", none: "No network" };

export interface NicChoice {
  link: keyof typeof LINKS;
  bridge: string;
  mac: string;
}

/** NAT works on every node without preparation. */
export const DEFAULT_NIC: NicChoice = { link: "user", bridge: "br0", mac: "" };

export function nicValue({ link, bridge, mac }: NicChoice): string {
  if (link === "none") return link;
  return [link, link === "tap" && `bridge=${bridge}`, mac.trim() && `mac=${mac}`].filter(Boolean).join(",");
}

export function parseNic(value: string): NicChoice {
  const [link, ...parts] = value.trim().split(",");
  return { ...DEFAULT_NIC, ...Object.fromEntries(parts.map((part) => part.split("="))), link };
}

export const describeNic = ({ link, bridge }: NicChoice): string =>
  link === "tap" ? `Bridge ${bridge}` : LINKS[link];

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
    </>
  );
}
