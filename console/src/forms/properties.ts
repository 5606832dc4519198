// Arranges the properties that a resource type declares, with the labels and sections of its manifest.
import type { Schemas } from "../api/types";

export type ResourceType = Schemas["ResourceType"];
export type Field = Schemas["Property"] & { label: string };
/** The changed properties only. Null removes one. */
export type PropertyEdits = Record<string, string | null>;

export interface SavedProperties {
  properties: Record<string, string>;
  /** A placeholder for each secret that is set. */
  secrets?: Record<string, string>;
}

export interface Section {
  /** Not set for the properties that the manifest does not place. */
  label?: string;
  fields: Field[];
}

export const typeLabel = ({ name, manifest }: ResourceType): string =>
  manifest?.label ? `${manifest.label} (${name})` : name;

export const savedNames = (saved?: SavedProperties): string[] =>
  Object.keys({ ...saved?.properties, ...saved?.secrets });

const isInstance = (property: Schemas["Property"], name: string): boolean =>
  name === property.name ||
  (property.numbered && name.startsWith(property.name) && /^\d+$/.test(name.slice(property.name.length)));

/** The names that belong to the field, such as `env`, `env2`, `env10`, in that order. */
export function instances(field: Field, names: string[]): string[] {
  return [...new Set(names)]
    .filter((name) => isInstance(field, name))
    .sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
}

export function instanceLabel(field: Field, name: string): string {
  return field.label === field.name ? name : `${field.label} ${name.slice(field.name.length)}`.trim();
}

/** Saved properties that the type does not declare are included as text, so that they can be changed or removed. */
export function sections(type: ResourceType | undefined, saved?: SavedProperties): Section[] {
  const declared = type?.properties ?? [];
  const unplaced = new Map<string, Field>(
    declared.map((property) => [property.name, { ...property, label: property.name }]),
  );
  const placed = (type?.manifest?.sections ?? []).map((section) => ({
    label: section.label,
    fields: section.fields.flatMap(({ name, label, help }) => {
      const field = unplaced.get(name);
      unplaced.delete(name);
      return field ? [{ ...field, label: label || name, help: help ?? field.help }] : [];
    }),
  }));
  const undeclared = savedNames(saved)
    .filter((name) => !declared.some((property) => isInstance(property, name)))
    .map((name): Field => ({
      name,
      label: name,
      help: "",
      form: "text",
      numbered: false,
      required: false,
      live: false,
      secret: false,
    }));
  return [...placed, { fields: [...unplaced.values(), ...undeclared] }];
}
