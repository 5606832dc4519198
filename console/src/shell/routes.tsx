// Which page an address means. It stands behind `#`, so that neither csv-web nor Cockpit has to know it.
import { type ComponentType, useSyncExternalStore } from "react";
import type { Polled } from "../api/poll";
import type { Cluster } from "../api/types";
import { Events } from "../pages/Events";
import { GroupPage, Groups } from "../pages/Groups";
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

interface Section {
  at: string;
  /** Only sections with a label are in the navigation. */
  label?: string;
  All: ComponentType<{ cluster: Polled<Cluster> }>;
  One?: ComponentType<{ name: string }>;
}

export const SECTIONS: Section[] = [
  { at: "", label: "Overview", All: Overview },
  { at: "volumes", label: "Volumes", All: Volumes, One: VolumePage },
  { at: "nodes", label: "Nodes", All: Nodes },
  { at: "vms", label: "Virtual machines", All: Vms, One: VmPage },
  { at: "groups", label: "Groups", All: Groups, One: GroupPage },
  { at: "events", label: "Events", All: Events },
  { at: "validation", label: "Validation", All: ValidationPage },
  { at: "new-volume", All: NewVolume },
  { at: "join-node", All: JoinNode },
];

const UNKNOWN: Section = {
  at: "",
  All: () => (
    <Page title="Page not found">
      <a href="#/">Go to the overview</a>
    </Page>
  ),
};

function subscribe(listener: () => void) {
  addEventListener("hashchange", listener);
  return () => removeEventListener("hashchange", listener);
}

export const useHash = () => useSyncExternalStore(subscribe, () => location.hash);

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
