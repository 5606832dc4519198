// One resource type, with the properties and verbs that it declares.
import type { ReactNode } from "react";
import { NOTHING } from "../format";
import { durationText } from "../forms/policy";
import { sections } from "../forms/properties";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Facts, Page, Panel } from "../parts/Page";
import { useType } from "./queries";
import { TypeActions } from "./TypeActions";

const FLAGS = ["required", "numbered", "secret", "live"] as const;

export function Type({ name }: { name: string }): ReactNode {
  const polled = useType(name);
  return (
    <Page title={`Type ${name}`} actions={polled.data && <TypeActions type={polled.data} />}>
      <Loaded from={polled}>
        {(type) => (
          <>
            <Panel>
              <p>{type.help}</p>
              <Facts
                of={{
                  Manifest: type.manifest ? type.manifest.label || "Yes" : "No",
                  "Basic check interval": durationText(type.looks_alive_ms),
                  "Thorough check interval": durationText(type.is_alive_ms),
                }}
              />
            </Panel>
            <Panel title="Properties">
              <List
                of="properties"
                rows={sections(type).flatMap(({ fields }) => fields)}
                keyOf={({ name }) => name}
                columns={{
                  Name: ({ name }) => name,
                  Attributes: (field) => FLAGS.filter((flag) => field[flag]).join(", ") || NOTHING,
                  Default: (field) => field.default ?? NOTHING,
                  Description: ({ help }) => <p>{help}</p>,
                }}
              />
            </Panel>
            <Panel title="Verbs">
              <List
                of="declared verbs"
                rows={type.verbs}
                keyOf={({ name }) => name}
                columns={{ Name: ({ name }) => name, Description: ({ help }) => help }}
              />
            </Panel>
          </>
        )}
      </Loaded>
    </Page>
  );
}
