// Registers or edits a type's library and manifest.
import { Form, TextInput } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { Failure, path } from "../api/client";
import { useInitial } from "../api/edits";
import { submit } from "../api/orders";
import { parseObject } from "../forms/json";
import type { ResourceType } from "../forms/properties";
import { Rows } from "../forms/Rows";
import { Dialog } from "../parts/Dialog";
import { CheckField, TextField } from "../parts/Fields";
import { ManifestField } from "./ManifestField";

/** Setting this manifest removes the saved one. */
const EMPTY_MANIFEST = { version: 1 };

interface Props {
  type?: ResourceType;
  /** The existing types, which a new registration must not replace. */
  known?: ResourceType[];
  onClose: () => void;
}

interface Declared {
  name: string;
  required: boolean;
}

const manifestText = (type?: ResourceType): string =>
  type?.manifest ? JSON.stringify(type.manifest, null, 2) : "";

function declare(rows: Declared[]): Record<string, boolean> {
  const entries = rows.map(({ name, required }) => [name.trim(), required] as const).filter(([name]) => name);
  const twice = entries.find(([name], index) => entries.findIndex(([other]) => other === name) < index);
  if (twice) throw new Failure(422, `the property ${twice[0]} is listed twice`, "Remove one of the rows.");
  return Object.fromEntries(entries);
}

export function TypeDialog({ type: polled, known, onClose }: Props): ReactNode {
  const type = useInitial(polled);
  const [typedName, setName] = useState("");
  const [typedLibrary, setLibrary] = useState(type?.library ?? "");
  const [properties, setProperties] = useState<Declared[]>(type?.properties ?? []);
  const [text, setText] = useState(manifestText(type));
  const name = type?.name ?? typedName.trim();
  const library = typedLibrary.trim();
  const verb = type ? "Save" : "Register";
  const isComplete = type ? library || !type.library : name && (library || text.trim());
  async function save(): Promise<void> {
    const same = known?.find((other) => other.name.toLowerCase() === name.toLowerCase());
    if (same && (library || same.manifest))
      throw new Failure(
        409,
        `the type ${same.name} already exists`,
        "Choose another name, or edit that type in the list.",
      );
    const manifest = parseObject("the manifest", text) ?? (type?.manifest && EMPTY_MANIFEST);
    const keepsLibrary =
      library === type?.library && JSON.stringify(properties) === JSON.stringify(type.properties);
    await submit(`${verb} ${name}`, "PUT", path`/v1/types/${name}`, {
      ...(text !== manifestText(type) && { manifest }),
      ...(library && !keepsLibrary && { library, properties: declare(properties) }),
    });
    if (!type) location.assign(path`#/types/${name}`);
  }
  return (
    <Dialog
      verb={verb}
      on={type ? `changes to ${name}` : "a type"}
      isDisabled={!isComplete}
      onConfirm={save}
      onClose={onClose}
    >
      <Form>
        {!type && (
          <TextField
            label="Type name"
            help="The name that the library declares, or an existing type such as ocf:heartbeat:nginx."
            isRequired
            value={typedName}
            onChange={setName}
          />
        )}
        {(!type || type.library) && (
          <TextField
            label="Library"
            help="The absolute path of the shared library, the same on every node. Its code runs as root. Built-in types, OCF agents and systemd units have none."
            value={typedLibrary}
            onChange={setLibrary}
          />
        )}
        {library && (
          <Rows<Declared>
            label="Properties"
            item="property"
            help="Every property that the library reads."
            next={{ name: "", required: false }}
            value={properties}
            onChange={setProperties}
          >
            {(property, label, set) => (
              <>
                <TextInput
                  aria-label={label}
                  value={property.name}
                  onChange={(_, to) => set({ ...property, name: to })}
                />
                <CheckField
                  label="Required"
                  value={property.required}
                  onChange={(required) => set({ ...property, required })}
                />
              </>
            )}
          </Rows>
        )}
        <ManifestField value={text} onChange={setText} />
      </Form>
    </Dialog>
  );
}
