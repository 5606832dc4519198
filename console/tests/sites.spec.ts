// Site recovery, and the results of its batches. The API's replies are made up, so these need no lab.
import { expect, type Locator, type Page } from "@playwright/test";
import type { FailoverStep, Site, SitePlace, Task } from "../src/api/types";
import { button, checkAccess, checkAxe, dialog, go, orders, row, test } from "./browser";
import { confirm, confirmed, expectRefusal, field } from "./forms";
import { many, open, vm } from "./simulation";

const DONE = { changed: true };
const MINUTE_MS = 60_000;
const STEP = { start_after: [], volumes: ["Volume1"], bridges: ["br1"], priority: 2000, lossless: false };
const IS_FULL = Boolean(process.env.CSV_TEST_FULL);

const box = (page: Page, name: string): Locator => dialog(page).getByRole("checkbox", { name, exact: true });

const siteWith = (places: Record<string, SitePlace>, rest: Partial<Site> = {}): Site => ({
  peers: [{ name: "far", is_destination: true, responds: false }],
  vms: Object.entries(places).map(([vm, place]) => ({ vm, place, site: "far", advice: "" })),
  start_unanswered: false,
  ...rest,
});

async function openSite(page: Page, site: Site, plan: FailoverStep[] = []): ReturnType<typeof open> {
  const answers = await open(page, "none");
  Object.assign(answers, { site, "failover-plan": plan, "site-map": { bridges: { br0: "br1" }, paths: {} } });
  for (const name of ["failovers", "tests", "failbacks", "reclaims", "starts", "peers/far"])
    answers[`site-${name}`] = DONE;
  await go(page, "snapshots/site-recovery");
  return answers;
}

const task = (id: string, title: string, rest: Partial<Task> = {}): Task => ({
  id,
  title,
  user: "alice",
  node: "n1",
  begun_unix_ms: 1,
  state: "running",
  progress: "",
  can_cancel: false,
  ...rest,
});

test("a site is previewed, mapped, tested and failed over", async ({ page }) => {
  const replica_unix_ms = Date.now() - 5.2 * MINUTE_MS;
  await openSite(page, siteWith({}), [
    { ...STEP, vm: "db", action: "start", replica: "db@r1", replica_unix_ms },
    { ...STEP, vm: "web", action: "no-replica", start_after: ["db"], volumes: [], bridges: [] },
    {
      ...STEP,
      vm: "old",
      action: "refused",
      replica: "old@r1",
      replica_unix_ms,
      refusal: "it ran until noon",
    },
  ]);
  await expect(row(page, "start order", "db@r1")).toContainText(/until the replica.*5 min/);
  await expect(row(page, "start order", "old@r1")).toContainText(/refused.*It ran until noon/);
  await expect(page.getByText("No replica of web")).toBeVisible();
  await expect(button(page, "Remove test VMs")).toHaveCount(0);
  await checkAxe(page);

  await button(page, "Edit the site map").click();
  await button(page, "Add VLAN").click();
  await field(page, "At the other site, VLAN 1").fill("7");
  await expectRefusal(page, "Save", "incomplete");
  await field(page, "Here, VLAN 1").fill("107");
  expect(await confirmed(page, "Save")).toEqual(["PATCH site-map", { vlans: { 7: "107" } }]);

  await button(page, "Fail over to this site").click();
  await field(page, "Isolated network").fill("br9");
  expect(await confirmed(page, "Test")).toEqual([
    "POST site-failovers",
    { vms: [], trust: false, test: true, network: "br9" },
  ]);
  await button(page, "Fail over to this site").click();
  await field(page, "Isolated network").fill("br9");
  await box(page, "Only a test").uncheck();
  await expect(dialog(page)).toContainText(
    /old: it ran until noon.*starts 1 VM, refuses 1 VM.*are lost for 2 VMs/,
  );
  await box(page, "Accept the loss of writes").check();
  expect(await confirmed(page, "Fail over")).toEqual([
    "POST site-failovers",
    { vms: [], trust: false, test: false, force: false, accept_loss: true },
  ]);
});

test("a test and a failover are shown while they are in effect, and ended", async ({ page }) => {
  const site = siteWith({ "db-test": "test", db: "guest", web: "guest" }, { failback_to: "fd00::1" });
  await openSite(page, site, [{ ...STEP, vm: "db", action: "present", replica: "db@r1" }]);
  await expect(page.getByText("A test is in effect, with 1 VM")).toBeVisible();
  await expect(page.getByText("A failover is in effect: this site has 2 VMs from far")).toBeVisible();
  await expect(page.getByText("No VM is left to fail over")).toBeVisible();
  await button(page, "Remove test VMs").click();
  await expect(dialog(page)).toContainText("db-test");
  expect(await confirmed(page, "Remove test")).toEqual(["DELETE site-tests", null]);
  await button(page, "Fail back to the first site").click();
  await box(page, "web").uncheck();
  expect(await confirmed(page, "Fail back")).toEqual([
    "POST site-failbacks",
    { to: "[fd00::1]", vms: ["db"], trust: false },
  ]);
});

test("a reload shows a batch without its subtasks, and its result leads with failures and warnings", async ({
  page,
}) => {
  const answers = await openSite(page, siteWith({ db: "guest" }, { failback_to: "far" }));
  const batch = task("b", "Fail back 3 VMs to far", { progress: "0 of 3 running VMs" });
  const tasks = [task("a", "Drain n2"), batch, task("c", "Send the changes of db")];
  Object.assign(
    answers,
    { "site-failbacks": { ...DONE, task: batch } },
    ...tasks.map((of) => ({ [`tasks/${of.id}`]: of })),
  );
  await button(page, "Fail back db").click();
  await confirm(page, "Fail back");
  answers.tasks = tasks;
  await page.reload();
  await expect(orders(page)).toContainText(/Drain n2.*Fail back 3 VMs to far0 of 3/);
  await expect(orders(page)).not.toContainText("Send the changes");

  answers["tasks/b"] = task("b", batch.title, {
    state: "failed",
    notes: [...many(20, (number) => `vm${number}: moved`), "warning: skipped"],
    result: [
      { vm: "db", warning: "held" },
      { vm: "web", warning: "held" },
      { vm: "<i>x", error: "no room" },
    ],
    problem: {
      status: 409,
      title: "",
      detail: "it failed for 1 of 3 VMs:\n<i>x: no r",
      next: "Repeat.",
    },
  });
  await expect(orders(page)).toContainText(
    "of 3 VMs:<i>x: no roomRepeat.Warning: skippedWarning: db, web: heldvm1: moved",
  );
  await expect(orders(page).getByText("vm20: moved")).toBeHidden();
  answers["tasks/a"] = task("a", "Drain n2", { state: "done", result: [{ vm: "db", warning: "late" }] });
  await expect(orders(page)).toContainText("Drain n2: done, with warnings");
});

test.describe(() => {
  test.skip(!IS_FULL, "`make test-console` runs these");

  test("the first site starts, reclaims and removes VMs, and forgets the other", async ({ page }) => {
    const places = {
      a: "here",
      b: "waiting",
      c: "away",
      d: "away",
      e: "sent",
      f: "abandoned",
      g: "reclaimed",
      h: "returning",
    } as const;
    const answers = await openSite(page, siteWith(places));
    answers["vms/f"] = DONE;
    await expect(row(page, "other sites", "far")).toContainText("does not respond");
    await expect(page.getByText("far has 2 VMs from this site")).toBeVisible();
    await expect(page.getByText("No VM can fail over to this site")).toBeVisible();
    await checkAccess(page);
    await button(page, "Start the waiting VMs").click();
    expect(await confirmed(page, "Start")).toEqual(["POST site-starts", null]);
    await button(page, "Reclaim VMs from the other site").click();
    await expect(button(page, "Reclaim")).toBeDisabled();
    await box(page, "d").check();
    await expect(dialog(page)).toContainText("at the other site are lost for d");
    await checkAxe(page);
    expect(await confirmed(page, "Reclaim")).toEqual(["POST site-reclaims", { vms: ["d"] }]);
    await button(page, "Remove copy of f").click();
    await box(page, "Also delete its disks").check();
    expect(await confirmed(page, "Remove copy")).toEqual(["DELETE vms/f?disks=true", null]);
    await button(page, "Edit the start after an outage").click();
    await dialog(page).getByRole("checkbox").check();
    expect(await confirmed(page, "Save")).toEqual(["PATCH site", { start_unanswered: true }]);
    await button(page, "Forget far").click();
    expect(await confirmed(page, "Forget")).toEqual(["DELETE site-peers/far", null]);
  });

  test("VMs are picked for a failover, which force makes lossy, and for a move to the first site", async ({
    page,
  }) => {
    const step = {
      ...STEP,
      action: "start",
      lossless: true,
      replica: "r1",
      replica_unix_ms: Date.now(),
    } as const;
    const site = siteWith({}, { peers: [{ name: "first", is_destination: false, responds: true }] });
    await openSite(page, site, [
      { ...step, vm: "db" },
      { ...step, vm: "web" },
    ]);
    await expect(page.getByText("no writes are lost")).toBeVisible();
    await button(page, "Fail over to this site").click();
    await box(page, "Only a test").uncheck();
    await dialog(page).getByLabel("VMs", { exact: true }).selectOption("picked");
    await expect(button(page, "Fail over")).toBeDisabled();
    await box(page, "web").check();
    await button(page, "Advanced").click();
    await dialog(page).getByLabel("Force:").check();
    await expect(dialog(page).getByRole("status")).toContainText("are lost for 1 VM");
    await checkAxe(page);
    expect((await confirmed(page, "Fail over"))[1]).toMatchObject({ vms: ["web"], force: true });

    await button(page, "Move VMs to first").click();
    await field(page, "First site").fill("first:Volume2");
    await expect(button(page, "Move VMs")).toBeDisabled();
    await dialog(page).getByRole("searchbox").fill("vm1000");
    await box(page, "vm1000").check();
    expect((await confirmed(page, "Move VMs"))[1]).toMatchObject({ to: "first:Volume2", vms: ["vm1000"] });
  });

  test("a VM that is away says where, and is neither started nor edited", async ({ page }) => {
    const answers = await open(page, "none");
    const away = { ...vm(1), state: "stopped", node: null, away_at: "far" };
    Object.assign(answers, {
      vms: [away, { ...away, name: "vm2", away_at: null }],
      "vms/vm1": away,
      "resources/vm1": { properties: {} },
      "vms/vm1/disks": [],
      "vms/vm1/nics": [],
    });
    await go(page, "vms");
    await expect(row(page, "virtual machines", "vm1")).toContainText("At the site far");
    await expect(button(page, "Start vm1")).toHaveCount(0);
    await page.getByLabel("Select all 2").check();
    await expect(button(page, "Start 1 VM")).toBeVisible();
    await go(page, "vms/vm1");
    await expect(button(page, "Remove vm1")).toBeEnabled();
    for (const verb of ["Start", "Edit", "Resize"]) await expect(button(page, `${verb} vm1`)).toHaveCount(0);
    for (const device of ["disk", "interface"])
      await expect(button(page, `Add ${device} to vm1`)).toHaveAccessibleDescription(/is at the site far/);

    const group = { state: "offline", reason: "", online: false, priority: 2000 };
    answers.groups = [
      { ...group, name: "vm1", away_at: "far" },
      { ...group, name: "vm2" },
    ];
    await go(page, "groups");
    await expect(button(page, "Start vm2")).toBeVisible();
    await expect(button(page, "Start vm1")).toHaveCount(0);
  });
});
