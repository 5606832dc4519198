// The consent that a VM from a backup or replica may need.
import type { ReactNode } from "react";
import { CONTROLS } from "../api/remedies";
import { CheckField, type FieldProps } from "../parts/Fields";

export function TrustField(field: Omit<FieldProps<boolean>, "label">): ReactNode {
  return (
    <CheckField
      label={CONTROLS.trust}
      help="Accepts libvirt definitions, and properties that can run programs on a node or reach other files."
      {...field}
    />
  );
}
