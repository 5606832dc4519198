// Which page an address means. It stands behind `#`, so that neither csv-web nor Cockpit has to know it.
import { type ComponentType } from "react";
import type { Polled } from "../api/poll";
import type { Cluster } from "../api/types";
import { ClusterPage } from "../cluster/ClusterPage";
import { Tasks } from "../cluster/Tasks";
import { Group } from "../groups/Group";
import { Resource } from "../groups/Resource";
import { Type } from "../groups/Type";
import { Types } from "../groups/Types";
import { RankingPage } from "../history/Ranking";
import { Events } from "../pages/Events";
import { Groups } from "../pages/Groups";
import { JoinNode } from "../pages/JoinNode";
import { NewVolume } from "../pages/NewVolume";
import { Nodes } from "../pages/Nodes";
import { Overview } from "../pages/Overview";
import { ValidationPage } from "../pages/Validation";
import { VmPage } from "../pages/Vm";
import { Vms } from "../pages/Vms";
import { VolumePage } from "../pages/Volume";
import { Volumes } from "../pages/Volumes";
import { Page } from "../parts/Page";
import { SchedulesPage, SnapshotsPage } from "../snapshots/SnapshotsPage";
import { NewVm } from "../vms/NewVm";

interface Section {
  at: string;
  /** Only sections with a label are in the navigation. */
  label?: string;
  /** The section that the navigation marks while this one is shown. */
  under?: string;
  All: ComponentType<{ cluster: Polled<Cluster> }>;
  One?: ComponentType<{ name: string }>;
}

export const SECTIONS: Section[] = [
  { at: "", label: "Overview", All: Overview },
  { at: "volumes", label: "Volumes", All: Volumes, One: VolumePage },
  { at: "snapshots", label: "Snapshots", All: () => <SnapshotsPage />, One: SnapshotsPage },
  { at: "schedules", under: "snapshots", All: SchedulesPage, One: SchedulesPage },
  { at: "nodes", label: "Nodes", All: Nodes },
  { at: "vms", label: "Virtual machines", All: Vms, One: VmPage },
  { at: "vm-ranking", under: "vms", All: () => <RankingPage />, One: RankingPage },
  { at: "groups", label: "Groups", All: Groups, One: Group },
  { at: "resources", under: "groups", All: Groups, One: Resource },
  { at: "types", under: "groups", All: Types, One: Type },
  { at: "cluster", label: "Cluster", All: () => <ClusterPage />, One: ClusterPage },
  { at: "tasks", label: "Tasks", All: Tasks },
  { at: "events", label: "Events", All: Events },
  { at: "validation", label: "Validation", All: ValidationPage },
  { at: "new-volume", under: "volumes", All: NewVolume },
  { at: "new-vm", under: "vms", All: NewVm },
  { at: "join-node", under: "nodes", All: JoinNode },
];

const UNKNOWN: Section = {
  at: "",
  All: () => (
    <Page title="Page not found">
      <a href="#/">Go to the overview</a>
    </Page>
  ),
};

export function route(hash: string): { section: Section; name?: string } {
  const [, at = "", name = ""] = hash.split("/");
  try {
    return {
      section: SECTIONS.find((section) => section.at === at) ?? UNKNOWN,
      name: decodeURIComponent(name),
    };
  } catch {
    return { section: UNKNOWN };
  }
}
