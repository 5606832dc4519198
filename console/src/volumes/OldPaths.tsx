// The paths from before a rename that still lead to a volume.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import type { Volume } from "../api/types";
import { ConfirmAction } from "../parts/Dialog";
import { Panel } from "../parts/Page";
import { currentName, oldPaths } from "./names";

export function OldPaths({ volume }: { volume: Volume }): ReactNode {
  const paths = oldPaths(volume).join(", ");
  if (!paths) return null;
  const drop = (
    <ConfirmAction
      verb="Drop old paths"
      on={`of ${currentName(volume)}`}
      needs="administer"
      isDanger
      onConfirm={(title) => submit(title, "DELETE", path`/v1/volumes/${volume.name}/old-paths`)}
    >
      {paths} will stop working on all nodes. First stop the VMs and resources on this volume, and update
      libvirt definitions, Proxmox VE storages, backing files and scripts to use {volume.path}.
    </ConfirmAction>
  );
  return (
    <Panel title="Old paths" actions={drop}>
      <p>The volume is still available at {paths}.</p>
    </Panel>
  );
}
