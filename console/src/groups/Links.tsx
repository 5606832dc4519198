// Links to the pages of groups, resources, types or VMs.
import { Fragment, type ReactNode } from "react";
import { path } from "../api/client";
import { NOTHING } from "../format";

export function Links({
  to,
  names,
}: {
  to: "groups" | "resources" | "types" | "vms";
  names: string[];
}): ReactNode {
  if (names.length === 0) return NOTHING;
  return names.map((name, index) => (
    <Fragment key={name}>
      {index > 0 && ", "}
      <a href={path`#/${to}/${name}`}>{name}</a>
    </Fragment>
  ));
}
