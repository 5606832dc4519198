// The orders for a volume.
import { Form } from "@patternfly/react-core";
import { useState } from "react";
import { path } from "../api/client";
import { order } from "../api/orders";
import type { ModeSpec, Volume, VolumeMove, VolumeSpec } from "../api/types";
import { Choice, Dialog, useTargets } from "./Dialog";
import { Action } from "./Page";

interface DialogProps {
  volume: Volume;
  onClose: () => void;
}

const MODES = {
  usual: { redirected: false, maintenance: false },
  redirected: { redirected: true, maintenance: false },
  maintenance: { maintenance: true },
} satisfies Record<string, ModeSpec>;

export function VolumeActions({ volume }: { volume: Volume }) {
  const { name, state } = volume;
  const [asked, ask] = useState<"move" | "mode" | "offline">();
  const close = () => ask(undefined);
  const put = (title: string, spec: VolumeSpec) => order(title, "PUT", path`/v1/volumes/${name}`, spec);
  return (
    <div className="row">
      {["offline", "failed"].includes(state) && (
        <Action verb="Bring online" on={name} onClick={() => put(`Bring online ${name}`, { online: true })} />
      )}
      {state === "online" && (
        <>
          <Action verb="Move" on={name} onClick={() => ask("move")} />
          <Action verb="Set mode" on={`of ${name}`} onClick={() => ask("mode")} />
        </>
      )}
      {state !== "offline" && (
        <Action verb="Take offline" on={name} isDanger onClick={() => ask("offline")} />
      )}
      {asked === "move" && <MoveDialog volume={volume} onClose={close} />}
      {asked === "mode" && <ModeDialog volume={volume} onClose={close} />}
      {asked === "offline" && (
        <Dialog
          verb="Take offline"
          on={name}
          isDanger
          onClose={close}
          onConfirm={(title) => put(title, { online: false })}
        >
          No node can read or write {name} while it is offline. Stop the virtual machines on it first.
        </Dialog>
      )}
    </div>
  );
}

function MoveDialog({ volume: { name, coordinator }, onClose }: DialogProps) {
  const [to, setTo] = useState("");
  const targets = useTargets(coordinator);
  return (
    <Dialog
      verb="Move"
      on={name}
      isDisabled={!to}
      onClose={onClose}
      onConfirm={(title) => order(title, "POST", path`/v1/volumes/${name}/move`, { to } satisfies VolumeMove)}
    >
      <p>Another node becomes its coordinator. Files stay open on all nodes.</p>
      <Form>
        <Choice label="To node" value={to} onChange={setTo} options={{ "": "Choose one", ...targets }} />
      </Form>
    </Dialog>
  );
}

function ModeDialog({ volume: { name }, onClose }: DialogProps) {
  const [mode, setMode] = useState<keyof typeof MODES>("usual");
  return (
    <Dialog
      verb="Set mode"
      on={`of ${name}`}
      isDanger={mode === "maintenance"}
      onClose={onClose}
      onConfirm={(title) => order(title, "PUT", path`/v1/volumes/${name}/mode`, MODES[mode])}
    >
      <Form>
        <Choice
          label="On all nodes"
          value={mode}
          onChange={setMode}
          options={{
            usual: "Direct wherever possible",
            redirected: "Redirected through the coordinator",
            maintenance: "Maintenance: reads and writes wait",
          }}
        />
      </Form>
    </Dialog>
  );
}
