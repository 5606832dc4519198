// Why a volume has no snapshots in the list.
import { Alert } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Snapshots, Volume } from "../api/types";
import { volumeTitle } from "../volumes/names";

export function UnavailableVolumes({ listed }: { listed: Snapshots }): ReactNode {
  return Object.entries(listed.unavailable_volumes).map(([volume, reason]) => (
    <Alert
      key={volume}
      variant="warning"
      isInline
      component="p"
      title={`The snapshots on ${volume} cannot be listed: ${reason}`}
    />
  ));
}

export function DamagedSnapshots({ listed }: { listed: Snapshots }): ReactNode {
  return Object.entries(listed.damaged_snapshots ?? {}).map(([volume, names]) => (
    <Alert
      key={volume}
      variant="warning"
      isInline
      component="p"
      title={`Snapshots on ${volume} have a damaged record and cannot be used: ${names.join(", ")}`}
    >
      Copy the files that you need from .snapshots, then run{" "}
      <code>csvctl snapshot delete NAME --volume {volume}</code>.
    </Alert>
  ));
}

export function IncapableVolumes({ listed }: { listed: Snapshots }): ReactNode {
  const volumes = usePoll<Volume[]>("/v1/volumes", EVERY_MS.rarely).data ?? [];
  const others = [...listed.capable_volumes, ...Object.keys(listed.unavailable_volumes)];
  const names = volumes.filter(({ name }) => !others.includes(name)).map(volumeTitle);
  if (names.length === 0) return null;
  return (
    <Alert variant="info" isInline component="p" title={`${names.join(", ")} cannot have snapshots`}>
      Snapshots need an XFS volume that was created at feature level 6 or later. Move the files to a new
      volume.
    </Alert>
  );
}
