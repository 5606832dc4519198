// The built-in and registered resource types.
import type { ReactNode } from "react";
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import { type ResourceType, typeLabel } from "../forms/properties";
import { DialogAction } from "../parts/Dialog";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Page, Panel } from "../parts/Page";
import { TypeActions } from "./TypeActions";
import { TypeDialog } from "./TypeDialog";

export function Types(): ReactNode {
  const types = usePoll<ResourceType[]>("/v1/types", EVERY_MS.rarely);
  const register = (
    <DialogAction
      verb="Register"
      on="a type"
      needs="administer"
      variant="primary"
      size="default"
      dialog={({ onClose }) => <TypeDialog known={types.data} onClose={onClose} />}
    />
  );
  return (
    <Page title="Resource types" actions={register}>
      <Panel>
        <p>
          OCF agents and systemd units need no registration: choose them when you add a resource to a group.
        </p>
        <Loaded from={types}>
          {(rows) => (
            <List
              of="types"
              rows={rows}
              keyOf={({ name }) => name}
              textsOf={(type) => [typeLabel(type), type.help]}
              columns={{
                Name: (type) => <a href={path`#/types/${type.name}`}>{typeLabel(type)}</a>,
                Description: ({ help }) => <p>{help}</p>,
                Manifest: ({ manifest }) => (manifest ? "Yes" : "No"),
                Actions: (type) => <TypeActions type={type} />,
              }}
            />
          )}
        </Loaded>
      </Panel>
    </Page>
  );
}
