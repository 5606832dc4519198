// The actions at the top of a volume's page.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path, query } from "../api/client";
import { order, submit } from "../api/orders";
import { CONTROLS } from "../api/remedies";
import type { ModeSpec, Volume, VolumeMove } from "../api/types";
import { volumeTitle } from "../volumes/names";
import { RenameDialog } from "../volumes/RenameDialog";
import { SettingsDialog } from "../volumes/SettingsDialog";
import { Choice, Dialog, DialogAction, type Opened, useTargets } from "./Dialog";
import { CheckField } from "./Fields";
import { Action } from "./Page";

type DialogProps = Opened & { volume: Volume };

const MODES = {
  usual: { redirected: false, maintenance: false },
  redirected: { redirected: true, maintenance: false },
  maintenance: { maintenance: true },
} satisfies Record<string, ModeSpec>;

export function VolumeActions({ volume }: { volume: Volume }): ReactNode {
  const { name, state } = volume;
  const shown = volumeTitle(volume);
  const operating = {
    needs: "operate",
    unavailable: state !== "online" && "The volume is not online.",
  } as const;
  const administering = { on: shown, needs: "administer" } as const;
  return (
    <div className="row">
      {["offline", "failed"].includes(state) && (
        <Action
          verb="Bring online"
          {...administering}
          onClick={() => order(`Bring online ${shown}`, "POST", path`/v1/volumes/${name}/start`)}
        />
      )}
      <DialogAction
        verb="Move"
        on={shown}
        {...operating}
        dialog={(opened) => <MoveDialog {...opened} volume={volume} />}
      />
      <DialogAction
        verb="Set mode"
        on={`of ${shown}`}
        {...operating}
        dialog={(opened) => <ModeDialog {...opened} volume={volume} />}
      />
      <DialogAction
        verb="Configure"
        {...administering}
        dialog={(opened) => <SettingsDialog {...opened} volume={volume} />}
      />
      <DialogAction
        verb="Rename"
        {...administering}
        dialog={(opened) => <RenameDialog {...opened} volume={volume} />}
      />
      {(volume.online || state !== "offline") && (
        <DialogAction
          verb="Take offline"
          {...administering}
          isDanger
          dialog={(opened) => <OfflineDialog {...opened} volume={volume} />}
        />
      )}
      <DialogAction
        verb="Remove"
        {...administering}
        isDanger
        unavailable={!["offline", "failed"].includes(state) && "Take the volume offline first."}
        dialog={(opened) => <RemoveDialog {...opened} volume={volume} />}
      />
    </div>
  );
}

function OfflineDialog({ volume, ...opened }: DialogProps): ReactNode {
  const [force, setForce] = useState(false);
  const stop = (title: string) =>
    submit(title, "POST", path`/v1/volumes/${volume.name}/stop` + query({ force: force || undefined }));
  return (
    <Dialog {...opened} isDanger onConfirm={stop}>
      <p>
        No node can read or write {opened.on} while it is offline. Stop the VMs and services that use it
        first.
      </p>
      <CheckField
        label={CONTROLS["despite-guests"]}
        help="The guests, shares and applications that use it lose their storage."
        value={force}
        onChange={setForce}
      />
    </Dialog>
  );
}

function RemoveDialog({ volume, ...opened }: DialogProps): ReactNode {
  const [force, setForce] = useState(false);
  async function remove(title: string): Promise<void> {
    await submit(title, "DELETE", path`/v1/volumes/${volume.name}` + query({ force: force || undefined }));
    location.assign("#/volumes");
  }
  return (
    <Dialog {...opened} isDanger onConfirm={remove}>
      <p>
        The cluster forgets {opened.on} and its settings. The data stays on the LUN, which you can add again.
      </p>
      <CheckField
        label={CONTROLS["force-removal"]}
        help="The VMs, resources and schedules that use it fail until you add it again."
        value={force}
        onChange={setForce}
      />
    </Dialog>
  );
}

function MoveDialog({ volume: { name, coordinator }, ...opened }: DialogProps): ReactNode {
  const [to, setTo] = useState("");
  const targets = useTargets(coordinator);
  return (
    <Dialog
      {...opened}
      isDisabled={!to}
      onConfirm={(title) =>
        submit(title, "POST", path`/v1/volumes/${name}/move`, { to } satisfies VolumeMove)
      }
    >
      <p>Another node becomes its coordinator. Files stay open on all nodes.</p>
      <Form>
        <Choice label="To node" value={to} onChange={setTo} options={{ "": "Choose one", ...targets }} />
      </Form>
    </Dialog>
  );
}

/** The mode that is requested for one node, or for all. */
function modeOf({ maintenance, redirected, redirected_nodes }: Volume, node: string): keyof typeof MODES {
  if (maintenance) return "maintenance";
  return redirected || redirected_nodes?.includes(node) ? "redirected" : "usual";
}

function ModeDialog({ volume, ...opened }: DialogProps): ReactNode {
  const { name, modes, redirected, redirected_nodes } = volume;
  const [node, setNode] = useState((!redirected && !volume.maintenance && redirected_nodes?.[0]) || "");
  const [chosen, setMode] = useState<keyof typeof MODES>();
  const mode = chosen ?? modeOf(volume, node);
  const isMaintenance = mode === "maintenance";
  const spec: ModeSpec = node && !isMaintenance ? { node, redirected: mode === "redirected" } : MODES[mode];
  return (
    <Dialog
      {...opened}
      isDanger={isMaintenance}
      onConfirm={(title) => submit(title, "PUT", path`/v1/volumes/${name}/mode`, spec)}
    >
      <Form>
        <Choice
          label="I/O mode"
          value={mode}
          onChange={setMode}
          options={{
            usual: "Direct wherever possible",
            redirected: "Redirected through the coordinator",
            maintenance: "Maintenance: reads and writes wait on all nodes",
          }}
        />
        {!isMaintenance && (
          <Choice
            label="Apply to"
            value={node}
            onChange={setNode}
            options={{ "": "All nodes", ...Object.fromEntries(modes.map(({ node }) => [node, node])) }}
          />
        )}
      </Form>
    </Dialog>
  );
}
