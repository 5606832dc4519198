// Snapshots, clones and schedules on Volume2, which is XFS. Each test continues where the previous one ended.
import { expect, type Locator, type Page } from "@playwright/test";
import type { Schedule, Snapshots, Vm } from "../src/api/types";
import { button, checkAccess, checkAxe, fact, go, orders, row, tab, test } from "./browser";
import { confirm, expectRefusal, field, press } from "./forms";
import { csvctl, sh } from "./lab";
import { api, ensureVolume2, expectDisabled, signInAs } from "./session";

const VOLUME = "/ClusterStorage/Volume2";
const DIR = `${VOLUME}/data`;
const VMS = ["db1", "db2", "db3"];

const snapshot = (page: Page, name: string): Locator => row(page, "snapshots", new RegExp(`^${name}`));
const listed = async (): Promise<Snapshots["snapshots"]> =>
  (await api<Snapshots>("GET", "/v1/snapshots")).snapshots;

// Files are written on one node and read on another. Only their first bytes are used, so that a disk keeps its size.
const write = (file: string, text: string): Promise<string> =>
  sh("n1", `printf ${text} | dd of=${file} bs=64 conv=sync,notrunc,fsync status=none`);
const read = (file: string): Promise<string> => sh("n3", `head -c 64 ${file} | tr -d '\\0'`);

test.beforeAll(async () => {
  await ensureVolume2();
  await sh("n1", `mkdir ${DIR} && truncate -s 16M ${DIR}/db1.img`);
});

test.afterAll(async () => {
  for (const { name } of await api<Schedule[]>("GET", "/v1/snapshot-schedules"))
    await csvctl("snapshot", "schedule", "remove", name);
  for (const { name, state } of await api<Vm[]>("GET", "/v1/vms")) {
    if (!VMS.includes(name)) continue;
    if (state !== "stopped") await csvctl("vm", "stop", name, "--kill");
    await csvctl("vm", "remove", name);
  }
  for (const { name, volume } of await listed()) {
    await csvctl("snapshot", "release", name, "--volume", volume);
    await csvctl("snapshot", "delete", name, "--volume", volume);
  }
  await sh("n1", `rm -rf ${DIR}`);
});

test("snapshots are created, listed, measured and compared; ext4 is refused", async ({ page }) => {
  await write(`${DIR}/a.txt`, "monday");
  await write(`${DIR}/b.txt`, "monday");
  await signInAs(page, "administer");
  await page.getByRole("link", { name: "Snapshots", exact: true }).click();
  await expect(page.getByText("Volume1 cannot have snapshots")).toBeVisible();
  await expect(page.getByRole("heading", { name: "No snapshots" })).toBeVisible();
  await checkAxe(page);

  await press(page, "Create a snapshot");
  await field(page, "Name").fill("monday");
  await field(page, "Path 1").fill("/ClusterStorage/Volume1");
  await expectRefusal(page, "Create", "Volume1 cannot share blocks");
  await press(page, "Browse for Path 1");
  await page.getByLabel("Look in").selectOption("Volume2");
  await press(page, "Select data");
  await expect(field(page, "Path 1")).toHaveValue(DIR);
  await confirm(page, "Create");
  await expect(snapshot(page, "monday")).toContainText("Volume2/data");

  await write(`${DIR}/a.txt`, "tuesday");
  await write(`${DIR}/b.txt`, "tuesday");
  await write(`${DIR}/c.txt`, "tuesday");
  await press(page, "Create a snapshot");
  await field(page, "Name").fill("monday");
  await field(page, "Path 1").fill(DIR);
  await expectRefusal(page, "Create", "monday already exists");
  await field(page, "Name").fill("tuesday");
  await confirm(page, "Create");
  await expect(page.getByRole("table", { name: "snapshots" }).getByRole("row")).toContainText([
    "tuesday",
    "monday",
  ]);
  await press(page, "Measure own space");
  await expect(snapshot(page, "monday").locator("[data-label='Own space']")).toHaveText(/^[1-9]\d* KiB$/);
  await checkAccess(page);

  await press(page, "Compare tuesday");
  await expect(page.getByLabel("Changes since")).toHaveValue("monday");
  await expect(row(page, "changed files", "data/a.txt")).toContainText("modified");
  await expect(row(page, "changed files", "data/c.txt")).toContainText("added");
  await expect(row(page, "changed files", "db1.img")).toBeHidden();
  await checkAxe(page);
});

test("one file is restored, and then all", async ({ page }) => {
  const contents = (): Promise<string[]> => Promise.all([..."abc"].map((name) => read(`${DIR}/${name}.txt`)));
  await signInAs(page, "administer", "snapshots");
  await press(page, "Restore monday");
  await press(page, "Add path");
  await field(page, "Path 1").fill(`${DIR}/c.txt`);
  await expectRefusal(page, "Restore", "c.txt");
  await field(page, "Path 1").fill(`${DIR}/a.txt`);
  await confirm(page, "Restore");
  expect(await contents()).toEqual(["monday", "tuesday", "tuesday"]);

  await press(page, "Restore monday");
  await page.getByLabel("Merge").check();
  await confirm(page, "Restore");
  expect(await contents()).toEqual(["monday", "monday", "tuesday"]);

  await press(page, "Restore monday");
  await confirm(page, "Restore");
  expect(await sh("n3", `ls ${DIR}`)).toBe("a.txt\nb.txt\ndb1.img\n");
  const undos = (await listed()).filter(({ name }) => name.startsWith("undo-"));
  expect(undos).toHaveLength(3);
  for (const { name } of undos) await csvctl("snapshot", "delete", name);
});

test("a file is cloned, also from a snapshot", async ({ page }) => {
  await signInAs(page, "administer", "volumes/Volume2");
  await tab(page, "Files").click();
  await press(page, "data/");
  await press(page, "Clone a.txt");
  await field(page, "New path").fill(`${DIR}/b.txt`);
  await expectRefusal(page, "Clone", "already exists");
  await field(page, "New path").fill(`${DIR}/copy.txt`);
  await confirm(page, "Clone");
  await expect(row(page, "files", "copy.txt")).toBeVisible();
  expect(await read(`${DIR}/copy.txt`)).toBe("monday");

  for (const name of ["Volume2", ".snapshots/", "tuesday/", "data/", "Clone a.txt"]) await press(page, name);
  await expect(field(page, "New path")).toHaveValue(`${DIR}/a-clone.txt`);
  await confirm(page, "Clone");
  expect(await read(`${DIR}/a-clone.txt`)).toBe("tuesday");
  await checkAxe(page);
});

test("a held snapshot is deleted only after its release", async ({ page }) => {
  await signInAs(page, "administer", "snapshots");
  await press(page, "Hold monday");
  await expect(snapshot(page, "monday").getByText("held", { exact: true })).toBeVisible();
  await expect(button(page, "Delete monday")).toHaveAccessibleDescription("Release it first.");
  await press(page, "Release monday");
  await press(page, "Delete monday");
  await checkAxe(page);
  await confirm(page, "Delete");
  await expect(snapshot(page, "monday")).toBeHidden();
  expect(await listed()).toMatchObject([{ name: "tuesday" }]);
});

test("an operator takes a snapshot of a running VM, and cannot restore it", async ({ page }) => {
  await write(`${DIR}/db1.img`, "before");
  // The disk is not bootable, so the firmware waits and the test decides what the disk holds.
  const hardware = ["--disk", `${DIR}/db1.img`, "--memory", "32", "--set", "accelerator=tcg"];
  await csvctl("vm", "add", "db1", ...hardware, "--start");
  await signInAs(page, "operate", "vms/db1");
  await press(page, "Create snapshot of db1");
  await field(page, "Name").fill("before");
  await checkAxe(page);
  await confirm(page, "Create snapshot");
  await expect(snapshot(page, "db1@before")).toContainText("VM db1");
  await expect(snapshot(page, "tuesday")).toBeHidden();
  await expectDisabled(page, ...["Restore", "Clone", "Hold", "Delete"].map((verb) => `${verb} db1@before`));
  await checkAccess(page);
});

test("a VM is cloned, and restored once it is stopped", async ({ page }) => {
  await signInAs(page, "administer", "vms/db1");
  await press(page, "Restore db1@before");
  await expectRefusal(page, "Restore", "Stop it first");
  await confirm(page, "Cancel");
  await csvctl("vm", "stop", "db1", "--kill");
  await write(`${DIR}/db1.img`, "after");
  await press(page, "Edit db1");
  await field(page, "Memory").fill("48M");
  await confirm(page, "Save");
  await expect(fact(page, "Memory")).toHaveText("48 MiB");

  for (const [source, name, contents] of [
    ["db1", "db2", "after"],
    ["db1@before", "db3", "before"],
  ] as const) {
    await press(page, `Clone ${source}`);
    await field(page, "Name of the new VM").fill(name);
    await checkAxe(page);
    await confirm(page, "Clone");
    await expect(orders(page)).toContainText(`Clone ${source} to ${name}: done`);
    expect(await read(`${DIR}/${name}.img`)).toBe(contents);
  }

  await press(page, "Restore db1@before");
  await confirm(page, "Restore");
  await expect(fact(page, "Memory")).toHaveText("32 MiB");
  expect(await read(`${DIR}/db1.img`)).toBe("before");
  await go(page, "vms");
  await expect(row(page, "virtual machines", "db2")).toContainText(/stopped.*48 MiB/);
  await expect(row(page, "virtual machines", "db3")).toContainText(/stopped.*32 MiB/);
});

test("a schedule is created, edited and removed, and its snapshot stays", async ({ page }) => {
  await signInAs(page, "administer", "snapshots");
  await tab(page, "Schedules").click();
  await press(page, "Create a schedule");
  await field(page, "Name").fill("nightly");
  await page.getByLabel("Contents").selectOption("VM db1");
  await field(page, "Every").fill("1s");
  await expectRefusal(page, "Create", "at least 10 s");
  await field(page, "Every").fill("1d");
  await confirm(page, "Create");
  const schedule = row(page, "schedules", "nightly");
  await expect(schedule).toContainText("VM db11d24");
  await expect(schedule).not.toContainText(/None yet|failed/);
  await checkAccess(page);

  await press(page, "Edit nightly");
  await page.getByLabel("Snapshots to keep").fill("7");
  await confirm(page, "Save");
  await expect(schedule).toContainText("VM db11d7");
  await press(page, "Remove nightly");
  await confirm(page, "Remove");
  await expect(page.getByRole("heading", { name: "No schedules" })).toBeVisible();
  await tab(page, "Snapshots").click();
  await expect(row(page, "snapshots", "Schedule nightly")).toContainText("VM db1");
});
