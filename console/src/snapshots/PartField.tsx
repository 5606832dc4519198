// A form field that limits an action to one volume of a snapshot. The empty value stands for all.
import type { ReactNode } from "react";
import { SelectField } from "../forms/SelectField";
import type { FieldProps } from "../parts/Fields";
import { useVolumeTitle } from "../volumes/names";
import type { SnapshotSet } from "./sets";

export function PartField({
  set,
  ...field
}: { set: SnapshotSet } & Omit<FieldProps<string>, "label">): ReactNode {
  const titleOf = useVolumeTitle();
  if (set.volumes.length === 1) return null;
  return (
    <SelectField
      {...field}
      label="Volumes"
      help="The parts of a snapshot are consistent only together."
      options={[
        ["", "All"],
        ...set.parts.map(({ volume }): [string, string] => [volume, `Only ${titleOf(volume)}`]),
      ]}
    />
  );
}
