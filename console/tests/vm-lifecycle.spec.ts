// VMs from their deployment to their removal, and the advice on the way. Each test continues from the previous one.
import { expect, type Page } from "@playwright/test";
import type { Group, Resource, Snapshots, Vm } from "../src/api/types";
import { button, checkAccess, dialog, fact, go, orders, row, test } from "./browser";
import { confirm, expectRefusal, field, press } from "./forms";
import { csvctl, LAB_DIR, sh } from "./lab";
import { api, ensureVolume2, serve, signInAs } from "./session";

const VOLUME = "/ClusterStorage/Volume2";
const BACKUPS = `${LAB_DIR}/shop-backups`;
const KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl alice@desk";

/** The page shows the advice, and none of csvctl's. */
async function expectAdvice(page: Page, advice: string | RegExp): Promise<void> {
  const shown = orders(page).or(page.locator(".orders")).or(dialog(page)).filter({ hasText: advice });
  await expect(shown).toBeVisible();
  await expect(shown).not.toContainText(/csvctl| --[a-z]/);
}

test.beforeAll(async () => {
  await serve();
  await ensureVolume2();
  await sh("n1", `mkdir ${BACKUPS}; truncate -s 8M ${VOLUME}/golden.img`);
  const hardware = ["--disk", `${VOLUME}/golden.img`, "--memory", "32", "--set", "accelerator=tcg"];
  await csvctl("vm", "add", "golden", ...hardware, "--set", "nic=tap,bridge=br0");
  await csvctl("vm", "template", "golden");
});

test.afterAll(async () => {
  for (const { name, state } of await api<Vm[]>("GET", "/v1/vms")) {
    if (!/^(golden|shop)/.test(name)) continue;
    if (state !== "stopped") await csvctl("vm", "stop", name, "--kill");
    await csvctl("vm", "remove", name, "--disks");
  }
  for (const { name } of (await api<Snapshots>("GET", "/v1/snapshots")).snapshots) {
    await csvctl("snapshot", "release", name);
    await csvctl("snapshot", "delete", name);
  }
  await sh("n1", `rm -rf ${BACKUPS} ${VOLUME}/shop*`);
});

test("a deployment keeps its input after a taken name, and leads to the new VMs", async ({ page }) => {
  await signInAs(page, "administer", "vms/golden");
  await press(page, "Deploy VMs from golden");
  await page.getByRole("combobox", { name: "Network" }).selectOption("static");
  const typed = { Names: "web1", "First address": "192.0.2.11/24", User: "alice", "SSH keys": KEY };
  for (const [name, text] of Object.entries(typed)) await field(page, name).fill(text);
  await expectRefusal(page, "Deploy", "web1");
  await expect(field(page, "SSH keys")).toHaveValue(KEY);
  await field(page, "Names").fill("shop");
  const hardware = {
    Count: "2",
    CPUs: "2",
    Memory: "48M",
    "Size of the first disk": "16M",
    "Extra disks": "8M, 24M",
    VLAN: "7",
  };
  for (const [name, text] of Object.entries(hardware)) await field(page, name).fill(text);
  await confirm(page, "Deploy");
  await expect(orders(page)).toContainText("VMs: shop1, shop2");
  await orders(page).getByRole("link", { name: "shop2" }).click();
  await expect(fact(page, "Address")).toHaveText("192.0.2.12/24");
  await expect(fact(page, "User")).toHaveText("alice");
  await expect(fact(page, "SSH keys")).toHaveText("ssh-ed25519 …Wi0dh2l9GKJl alice@desk");
  await expect(fact(page, "CPUs")).toHaveText("2");
  await expect(fact(page, "Memory")).toHaveText("48 MiB");
  await expect(page.getByRole("table", { name: "disks" })).toContainText(/16 MiB.*8 MiB.*24 MiB/);
  expect((await api<Resource>("GET", "/v1/resources/shop2")).properties.nic).toContain("vlan=7");
  await checkAccess(page);
});

test("a deployment continues a series", async ({ page }) => {
  await signInAs(page, "administer", "vms/golden");
  await press(page, "Deploy VMs from golden");
  for (const [name, text] of Object.entries({ Names: "shop", Count: "2", "First number": "2" }))
    await field(page, name).fill(text);
  await confirm(page, "Deploy");
  await expect(orders(page)).toContainText(/: done.*VMs: shop2, shop3/);
});

test("a template's group is not started, and only a group with VMs asks how to move them", async ({
  page,
}) => {
  await signInAs(page, "administer", "groups");
  await expect(button(page, "Start shop1")).toBeVisible();
  await expect(button(page, "Start golden")).toHaveCount(0);
  await press(page, "Move web1");
  await expect(dialog(page).getByLabel("Virtual machines")).toBeVisible();
  await confirm(page, "Cancel");
  expect((await api<Group>("GET", "/v1/groups/console")).vms).toEqual([]);
  await press(page, "Move console");
  await expect(dialog(page).getByLabel("To node")).toBeVisible();
  await expect(dialog(page).getByLabel("Virtual machines")).toHaveCount(0);
});

test("a running VM has pending memory with a unit, and keeps its volume online", async ({ page }) => {
  // The lab has no bridge.
  await csvctl("vm", "set", "shop1", "--set", "nic=user");
  await csvctl("vm", "start", "shop1");
  await csvctl("vm", "set", "shop1", "--memory", "96");
  await signInAs(page, "administer", "vms/shop1");
  await expect(row(page, "pending changes", "memory_mib")).toContainText(/\d+ MiB96 MiB/);
  await go(page, "volumes/Volume2");
  await press(page, "Take offline Volume2", "Take offline");
  await expectAdvice(page, "select “Go ahead anyway”");
  await expect(dialog(page).getByLabel("Go ahead anyway")).toBeVisible();
  await expect(csvctl("volume", "offline", "Volume2")).rejects.toThrow("add --force");
});

test("a restore says what to stop first, and how to undo it", async ({ page }) => {
  await csvctl("vm", "snapshot", "shop1", "first");
  await signInAs(page, "administer", "snapshots");
  await press(page, "Restore shop1@first", "Restore");
  await expectAdvice(page, "select “Stop” on the page of shop1");
  await csvctl("vm", "stop", "shop1", "--kill");
  await confirm(page, "Restore");
  await expectAdvice(page, /to undo the restore, select “Restore” on the snapshot/);
  const undo = await orders(page).locator("code").last().textContent();
  await press(page, `Restore ${undo}`);
  await confirm(page, "Restore");
  await expect(orders(page)).toContainText(`Restore ${undo}: done`);
});

test("backups name the controls for a new disk, for trust and for a new name", async ({ page }) => {
  await csvctl("vm", "set", "shop2", "--set", "extra_args=-no-hpet");
  await csvctl("vm", "backup", "shop2", "--to", BACKUPS);
  await sh("n1", `rm -r ${BACKUPS}; mkdir ${BACKUPS}`);
  await signInAs(page, "administer", "vms/shop2");
  const backUp = async (isNew: boolean): Promise<void> => {
    await press(page, "Back up shop2");
    await field(page, "Directory").fill(BACKUPS);
    await dialog(page).getByLabel("The directory is on a new disk").setChecked(isNew);
    await confirm(page, "Back up");
  };
  await backUp(false);
  await expectAdvice(page, "select “The directory is on a new disk”");
  await backUp(true);
  await expect(orders(page)).toContainText("Back up shop2: done");

  await csvctl("vm", "rename", "shop2", "shop-old");
  await csvctl("vm", "remove", "shop-old");
  await csvctl("vm", "clone", "shop1", "shop2");
  await go(page, "snapshots/backups");
  await field(page, "Directory").fill(BACKUPS);
  await press(page, "Show backups");
  await row(page, "backups", "shop2").getByRole("button", { name: "Restore shop2" }).press("Enter");
  await press(page, "Restore");
  await expectAdvice(page, /select “Trust the copy”|fill in “New name”/);
  await dialog(page).getByLabel("Trust the copy").check();
  await press(page, "Restore");
  await expectAdvice(page, "fill in “New name”");
  await field(page, "New name").fill("shop-copy");
  await dialog(page).getByLabel("Trust the copy").uncheck();
  await press(page, "Restore");
  await expectAdvice(page, "select “Trust the copy”");
});

test("the copies of a removed VM show under its name, and are purged", async ({ page }) => {
  await sh("n1", `dd if=/dev/urandom of=${VOLUME}/shop9.img bs=1M count=4 conv=fsync status=none`);
  await csvctl("vm", "add", "shop9", "--disk", `${VOLUME}/shop9.img`, "--memory", "32");
  await csvctl("vm", "snapshot", "shop9", "last");
  await csvctl("vm", "remove", "shop9", "--disks");
  await signInAs(page, "administer", "vm-ranking/space");
  await press(page, "Measure the space");
  await expect(row(page, "virtual machines", "shop9")).toContainText(/shop9 \(removed\).*4 MiB/);
  await press(page, "Purge the copies of shop9");
  await confirm(page, "Purge");
  await expect(row(page, "virtual machines", "shop9")).toHaveCount(0);
  expect(await csvctl("snapshot", "list")).not.toContain("shop9");

  await go(page, "snapshots/removed-vms");
  await expect(row(page, "removed VMs", "shop-old")).toBeVisible();
  await checkAccess(page);
  await press(page, "Purge the copies of shop-old");
  await confirm(page, "Purge");
  await expect(row(page, "removed VMs", "shop-old")).toHaveCount(0);
});
