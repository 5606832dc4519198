// What cloud-init gives a guest: its address, and who can log in.
import type { ReactNode } from "react";
import { Facts, Panel } from "../parts/Page";

const LABELS = {
  cloud_hostname: "Host name",
  cloud_address: "Address",
  cloud_gateway: "Gateway",
  cloud_dns: "DNS",
  cloud_user: "User",
};
const KEY_CHARS_SHOWN = 12;

/** Keys differ at their ends. */
const shortened = (line: string): string =>
  line.replace(/\bAAAA\S{40,}/, (key) => `…${key.slice(-KEY_CHARS_SHOWN)}`);

export function CloudInit({ properties }: { properties: Record<string, string | null> }): ReactNode {
  const { cloud_init, cloud_ssh_keys, cloud_network_config } = properties;
  const facts: Record<string, ReactNode> = {};
  for (const [property, label] of Object.entries(LABELS))
    if (properties[property]) facts[label] = properties[property];
  if (cloud_ssh_keys)
    facts["SSH keys"] = cloud_ssh_keys.split("\n").map((line, index) => <p key={index}>{shortened(line)}</p>);
  if (cloud_network_config)
    facts["Network configuration"] = <pre className="output">{cloud_network_config}</pre>;
  if (cloud_init !== "true" || Object.keys(facts).length === 0) return null;
  return (
    <Panel title="cloud-init">
      <Facts of={facts} />
    </Panel>
  );
}
