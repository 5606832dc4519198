// Edits that wait for a VM's next cold start.
import { Label } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { useRefusal } from "../api/role";
import type { Schemas, Vm } from "../api/types";
import { ConfirmAction } from "../parts/Dialog";
import { List } from "../parts/List";
import { Panel } from "../parts/Page";
import { RebootVm } from "./RebootVm";
import { editVm } from "./requests";

export const WHEN_APPLIED =
  "Changes take effect at the VM's next cold start, such as a reboot from here. A reset or a live migration does not apply them.";

export function PendingMark({
  vm,
  property,
  to,
}: {
  vm: Vm;
  property: string;
  to?: string | number;
}): ReactNode {
  const change = vm.pending_changes?.find((change) => change.property === property);
  if (!change) return null;
  const isRemoval = change.running != null && change.configured == null;
  return (
    <>
      {" "}
      <Label isCompact color="orange">
        {to ?? (isRemoval ? "removal" : "change")} pending
      </Label>
    </>
  );
}

const withUnit = (property: string, value?: string | null): string | null | undefined =>
  property === "memory_mib" && value && /^\d+$/.test(value) ? `${value} MiB` : value;

export function PendingChanges({ vm }: { vm: Vm }): ReactNode {
  const absent = useRefusal("administer") ? "hidden" : "not set";
  if (!vm.pending_changes?.length) return null;
  return (
    <Panel title="Pending changes" actions={!vm.saved && <RebootVm vm={vm} on="to apply the changes" />}>
      <p>{WHEN_APPLIED}</p>
      <List
        of="pending changes"
        rows={vm.pending_changes}
        keyOf={({ property }) => property}
        columns={{
          Property: ({ property }) => property,
          Running: ({ property, running }) => <p>{withUnit(property, running) ?? absent}</p>,
          Configured: ({ property, configured }) => <p>{withUnit(property, configured) ?? absent}</p>,
          Actions: (change) => <Revert vm={vm} change={change} />,
        }}
      />
    </Panel>
  );
}

function Revert({
  vm,
  change: { property, running, configured },
}: {
  vm: Vm;
  change: Schemas["PendingChange"];
}): ReactNode {
  return (
    <ConfirmAction
      verb="Revert"
      on={property}
      needs="administer"
      unavailable={running == null && configured == null && "Its value is secret; edit the VM instead."}
      onConfirm={(title) => editVm(title, vm, { [property]: running ?? null })}
    >
      The change is discarded, and {vm.name} keeps the value that it runs with.
    </ConfirmAction>
  );
}
