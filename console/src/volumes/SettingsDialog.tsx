// A volume's preferred owners and its transport.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { useInitial } from "../api/edits";
import { submit } from "../api/orders";
import type { Volume } from "../api/types";
import { Choice, Dialog, type Opened } from "../parts/Dialog";

export const TRANSPORTS: Record<string, string> = {
  auto: "Control port, else SMB",
  port: "Control port only",
  smb: "SMB only",
};

export function SettingsDialog({ volume: polled, ...opened }: Opened & { volume: Volume }): ReactNode {
  const volume = useInitial(polled);
  const [preferred, setPreferred] = useState(volume.preferred);
  const [control, setControl] = useState(volume.control);
  const nodes = volume.modes.map(({ node }) => node);
  const slots = preferred.length < nodes.length ? [...preferred, ""] : preferred;
  const options = (chosen: string): Record<string, string> => {
    const free = nodes.filter((node) => node === chosen || !preferred.includes(node));
    return { "": "None", ...Object.fromEntries(free.map((node) => [node, node])) };
  };
  async function save(): Promise<void> {
    const { name } = volume;
    if (String(preferred) !== String(volume.preferred))
      await submit(`Set the preferred owners of ${opened.on}`, "PUT", path`/v1/volumes/${name}`, {
        preferred,
      });
    if (control !== volume.control)
      await submit(`Set the transport of ${opened.on}`, "PUT", path`/v1/volumes/${name}/mode`, { control });
  }
  return (
    <Dialog {...opened} onConfirm={save}>
      <p>When the volume needs a coordinator, the cluster tries its preferred owners in this order.</p>
      <Form>
        {slots.map((node, index) => (
          <Choice
            key={index}
            label={`Preferred owner ${index + 1}`}
            value={node}
            options={options(node)}
            onChange={(to) =>
              setPreferred(slots.map((other) => (other === node ? to : other)).filter(Boolean))
            }
          />
        ))}
        <Choice
          label="Transport to the coordinator"
          value={control}
          onChange={setControl}
          options={TRANSPORTS}
        />
      </Form>
    </Dialog>
  );
}
