// The console's words for the remedies that the API's texts mention. csvctl names its options in the same places.
import type { Schemas } from "./types";

export type Advice = Schemas["Advice"];

/** The labels of the controls that a remedy can name. */
export const CONTROLS = {
  "despite-guests": "Go ahead anyway",
  "force-removal": "Remove it although it is in use",
  overwrite: "Overwrite a LUN that has data",
  "clear-keys": "Remove another cluster's reservation keys",
  "without-reservations": "Accept a LUN without reservations",
  "force-failover": "Force: use the replicas without asking the other site",
  "accept-loss": "Accept the loss of writes",
  trust: "Trust the copy",
  initialize: "The directory is on a new disk",
  merge: "Merge",
  "replace-account": "Replace an existing account of this name",
  "skip-unreachable": "Skip what cannot be reached",
  "new-name": "New name",
  "choose-replica": "Replica",
  "choose-host": "First site",
  "choose-copy": "Other copy",
  "choose-schedule": "Schedule",
  "choose-format": "Source format",
} satisfies Partial<Record<Advice["action"], string>>;

const onVm = (button: string, vm: string): string => `select “${button}” on the page of ${vm}`;
const onSnapshot = (button: string, name: string): string =>
  `select “${button}” on the snapshot \`${name}\` under Snapshots`;

/** An imperative clause. It is undefined for a remedy of a later release. */
function wordsFor(advice: Advice): string | undefined {
  switch (advice.action) {
    case "despite-guests":
    case "force-removal":
    case "overwrite":
    case "clear-keys":
    case "without-reservations":
    case "force-failover":
    case "accept-loss":
    case "trust":
    case "initialize":
    case "merge":
    case "replace-account":
    case "skip-unreachable":
      return `select “${CONTROLS[advice.action]}”`;
    case "new-name":
    case "choose-replica":
    case "choose-host":
    case "choose-copy":
      return `fill in “${CONTROLS[advice.action]}”`;
    case "omit-replica":
      return `leave “${CONTROLS["choose-replica"]}” empty`;
    case "choose-volume":
      return "specify the volume in the dialog";
    case "choose-schedule":
      return `enter ${advice.schedule} as “${CONTROLS[advice.action]}”`;
    case "choose-format":
      return `set “${CONTROLS[advice.action]}”${advice.format ? ` to ${advice.format}` : ""}`;
    case "start-vm":
      return onVm("Start", advice.vm);
    case "stop-vm":
      return onVm("Stop", advice.vm);
    case "rename-vm":
      return onVm("Rename", advice.vm);
    case "remove-vm":
      return onVm("Remove", advice.vm);
    case "discard-saved":
      return onVm("Discard saved state", advice.vm);
    case "deploy":
      return onVm("Deploy", advice.template);
    case "convert":
      return onVm(advice.to_template ? "Convert to template" : "Convert to VM", advice.vm);
    case "clone-snapshot":
      return onSnapshot("Clone", advice.snapshot);
    case "release-snapshot":
      return onSnapshot("Release", advice.snapshot);
    case "restore": {
      const { snapshot, paths } = advice;
      const files = `the files ${paths.join(", ")}`;
      if (paths.length === 0) return onSnapshot("Restore", snapshot);
      return advice.vm
        ? `${onSnapshot("Restore", snapshot)}, and then “Restore files” for ${files}`
        : `${onSnapshot("Restore files", snapshot)} for ${files}`;
    }
    case "follow-task":
      return "follow it under Tasks";
    case "unknown":
      return undefined;
  }
}

export const worded = (text: string, remedies: Advice[] = []): string =>
  remedies.reduce((all, advice) => all.split(advice.text).join(wordsFor(advice) ?? advice.text), text);
