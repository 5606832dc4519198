// Templates, history and schedules. The API's replies are made up, so these need no lab.
import { expect } from "@playwright/test";
import type { Schemas, Timeline } from "../src/api/types";
import { button, checkAxe, go, row, tab, test } from "./browser";
import { confirmed, expectRefusal, field } from "./forms";
import { many, open, sentTo, vm, volume } from "./simulation";

test.use({ timezoneId: "UTC" });

const DONE = { changed: true };
const MINUTE_MS = 60_000;
const START = Date.UTC(2027, 0, 8, 2);

const rates = (load: number): Schemas["VmRates"] => ({
  cpus: load / 10,
  memory_bytes: 2 ** 30,
  received_bytes_per_s: 1024 * load,
  sent_bytes_per_s: 512 * load,
  reads_per_s: load,
  writes_per_s: 20 * load,
  read_bytes_per_s: 4096 * load,
  written_bytes_per_s: 81920 * load,
  write_latency_ms: load / 4,
});

test("a VM becomes a template, which is deployed and never started", async ({ page }) => {
  const answers = await open(page, "none");
  const stopped = { ...vm(1), state: "stopped", node: null };
  Object.assign(answers, {
    vms: [{ ...stopped, template: true }, vm(2)],
    "vms/vm1": stopped,
    "vms/vm1/clone": DONE,
    "vms/vm1/template": DONE,
    "vms/vm1/deployments": DONE,
  });
  await go(page, "vms/vm1");
  await button(page, "Clone vm1").click();
  await field(page, "Name of the new VM").fill("base");
  await page.getByLabel("Create it as a template").check();
  expect(await confirmed(page, "Clone")).toEqual(["POST vms/vm1/clone", { name: "base", template: true }]);
  await button(page, "Convert to template").click();
  expect(await confirmed(page, "Convert")).toEqual(["PUT vms/vm1/template", { template: true }]);
  answers["vms/vm1"] = { ...stopped, template: true };
  await button(page, "Convert to VM").click();
  await expect(page.getByLabel("Start vm1")).toHaveCount(0);
  expect(await confirmed(page, "Convert")).toEqual(["PUT vms/vm1/template", { template: false }]);

  await go(page, "vms");
  await expect(row(page, "virtual machines", "vm1")).toContainText("template");
  await page.getByLabel("Select all 2").check();
  await expect(button(page, "Start 1 VM")).toBeEnabled();
  await button(page, "Deploy VMs from vm1").click();
  await page.getByRole("combobox", { name: "Network" }).selectOption("custom");
  await field(page, "Network configuration").fill("not sent, because it is hidden");
  await page.getByRole("combobox", { name: "Network" }).selectOption("static");
  await button(page, "Advanced").click();
  const user_data = "#cloud-config\nruncmd:\n  - true\n";
  const typed = { Names: "web, db", Count: "x", "First address": "10.0.0.11/24", "User data": user_data };
  for (const [name, text] of Object.entries(typed)) await field(page, name).fill(text);
  await expectRefusal(page, "Deploy", "whole number");
  await field(page, "Count").fill("2");
  expect(await confirmed(page, "Deploy")).toEqual([
    "POST vms/vm1/deployments",
    { vms: ["web", "db"], count: 2, address: "10.0.0.11/24", user_data, start: false },
  ]);
});

test("the ranking leads to a history with its peak, gap and marks, and space is measured on request", async ({
  page,
}) => {
  const answers = await open(page, "none");
  const at = (minute: number): number => START + minute * MINUTE_MS;
  const timeline: Timeline = {
    from_unix_ms: START,
    until_unix_ms: at(61),
    step_s: 60,
    marks: [
      { at_unix_ms: at(20), kind: "snapshot" },
      { at_unix_ms: at(20), kind: "backup" },
      { at_unix_ms: at(21), kind: "pause" },
      { at_unix_ms: at(45), kind: "migration" },
    ],
    silent_nodes: ["n3"],
  };
  const samples = many(60, (minute) => ({ at_unix_ms: at(minute), rates: rates(minute === 21 ? 19 : 2) }));
  const space: Schemas["VolumeSpace"] = {
    volume: "Volume1",
    size_bytes: 8192,
    used_bytes: 4096,
    own_bytes: 1024,
    shared_bytes: 1024,
    snapshot_bytes: 2048,
    other_bytes: 0,
    vms: [{ vm: "vm1", own_bytes: 1024, shared_bytes: 1024 }],
  };
  Object.assign(answers, {
    volumes: many(3, volume),
    "vm-ranking": {
      vms: [{ vm: "vm1", rates: rates(2), peak: 399, peak_unix_ms: at(21) }],
      silent_nodes: [],
    },
    "vms/vm1": vm(1),
    "vms/vm1/metrics": { timeline, samples: [...samples.slice(0, 30), ...samples.slice(35)] },
    "volumes/Volume1/space": space,
    "volumes/Volume2/space": space,
  });
  const asked: string[] = [];
  page.on("request", (request) => asked.push(request.url().split("/v1/")[1] ?? ""));

  await go(page, "vm-ranking/space");
  await expect(button(page, "Measure the space")).toBeVisible();
  expect(asked).not.toContain("volumes/Volume1/space");
  await button(page, "Measure the space").click();
  await expect(row(page, "virtual machines", "vm1")).toContainText("2 KiB2 KiBVolume1, Volume2");
  await expect(page.getByText("Volume3 was not measured")).toBeVisible();

  await tab(page, "Load").click();
  await page.getByLabel("Rank by").selectOption("iops");
  await button(page, "Day").click();
  await expect(row(page, "virtual machines", "vm1")).toContainText(/399.*02:21/);
  await expect.poll(() => asked).toContain("vm-ranking?sort=iops&last_s=86400");

  await page.getByRole("link", { name: "vm1" }).click();
  await expect(page.getByText("Busy: 20% (peak 190% at 02:21)")).toBeVisible();
  await expect(page.getByText("recorded by n3 is missing")).toBeVisible();
  await expect(page.locator("path.line-0").first()).toHaveAttribute("d", /^M[^M]+M[^M]+$/);
  await button(page, "List of marked events").click();
  await expect(row(page, "marked events", "02:20")).toContainText("Snapshot, Backup");
  await checkAxe(page);
  await page.getByLabel("Migration (M)").uncheck();
  const marks = page.locator(".plot").first().locator(".mark");
  await expect(marks).toHaveCount(2);
  await expect(marks.first()).toHaveAttribute("data-letters", "SBP");
  await button(page, "Week").click();
  await expect.poll(() => asked).toContain("vms/vm1/metrics?last_s=604800");
  await page.goBack();
  await expect(page.getByLabel("Rank by")).toHaveValue("iops");
  await expect(button(page, "Day")).toHaveAttribute("aria-pressed", "true");
});

test("a schedule runs now, and an edit keeps, changes or clears its volume mapping", async ({ page }) => {
  const answers = await open(page, "none");
  const spec = { all_vms: true, every_s: 600, keep: 3, replicate_to: "far:A", map_volumes: { Volume2: "B" } };
  Object.assign(answers, { "snapshot-schedules": [{ name: "all", spec }], "snapshot-schedules/all": DONE });
  answers["snapshot-schedules/all/runs"] = DONE;
  await go(page, "schedules");
  expect(await sentTo(page, () => button(page, "Run now all").click())).toEqual([
    "POST snapshot-schedules/all/runs",
    null,
  ]);
  for (const [edit, patch] of [
    [() => page.getByLabel("Snapshots to keep").fill("4"), { keep: 4 }],
    [() => field(page, "Destination volume, mapping 1").fill("C"), { map_volumes: { Volume2: "C" } }],
    [() => button(page, "Remove mapping 1").click(), { map_volumes: null }],
  ] as const) {
    await button(page, "Edit all").click();
    await edit();
    expect((await confirmed(page, "Save"))[1]).toEqual(patch);
  }
});
