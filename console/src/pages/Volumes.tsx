// All volumes.
import type { ReactNode } from "react";
import { DialogAction } from "../parts/Dialog";
import { Page, Panel } from "../parts/Page";
import { RoleButton } from "../parts/Role";
import { VolumeList } from "../parts/VolumeList";
import { AddDialog } from "../volumes/AddDialog";

export function Volumes(): ReactNode {
  return (
    <Page
      title="Volumes"
      actions={
        <div className="row">
          <DialogAction
            verb="Add an existing LUN"
            on="as a volume"
            size="default"
            needs="administer"
            dialog={(opened) => <AddDialog {...opened} />}
          />
          <RoleButton needs="administer" href="#/new-volume">
            Create a volume
          </RoleButton>
        </div>
      }
    >
      <Panel>
        <VolumeList hasFilter />
      </Panel>
    </Page>
  );
}
