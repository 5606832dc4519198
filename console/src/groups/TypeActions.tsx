// Editing and unregistering a type. Of a type without a library, only the manifest can be changed.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import type { ResourceType } from "../forms/properties";
import { ConfirmAction, DialogAction } from "../parts/Dialog";
import { TypeDialog } from "./TypeDialog";

export function TypeActions({ type }: { type: ResourceType }): ReactNode {
  const { name, library, manifest } = type;
  async function remove(title: string): Promise<void> {
    await submit(title, "DELETE", path`/v1/types/${name}`);
    location.assign("#/types");
  }
  return (
    <div className="row">
      <DialogAction
        verb={library ? "Edit" : "Set manifest"}
        on={library ? name : `of ${name}`}
        needs="administer"
        dialog={({ onClose }) => <TypeDialog type={type} onClose={onClose} />}
      />
      {library && (
        <ConfirmAction verb="Unregister" on={name} needs="administer" isDanger onConfirm={remove}>
          The type and its manifest are removed from the cluster. The library stays on the nodes.
        </ConfirmAction>
      )}
      {!library && manifest && (
        <ConfirmAction
          verb="Remove manifest"
          on={`of ${name}`}
          needs="administer"
          isDanger
          onConfirm={remove}
        >
          Resources of this type keep running. Their pages lose the labels, status fields, actions and links
          of the manifest.
        </ConfirmAction>
      )}
    </div>
  );
}
