// Daily operations on a running VM. Each test continues where the previous one ended.
import { expect, type Locator, type Page } from "@playwright/test";
import type { Vm } from "../src/api/types";
import { button, checkAxe, dialog, go, orders, row, tab, test } from "./browser";
import { confirm, expectRefusal } from "./forms";
import { csvctl, sh } from "./lab";
import { api, expectDisabled, signInAs } from "./session";

const DIR = "/ClusterStorage/Volume1/dev1";

const field = (page: Page, name: string): Locator => dialog(page).getByRole("textbox", { name, exact: true });
const disk = (page: Page, name: string): Locator => row(page, "disks", new RegExp(`^${name}`));

/** By keyboard, because the notes of earlier tasks may cover the button. */
async function open(page: Page, name: string, fields: Record<string, string> = {}): Promise<void> {
  await expect(button(page, name)).toBeEnabled();
  await button(page, name).press("Enter");
  for (const [label, text] of Object.entries(fields)) await field(page, label).fill(text);
}

test.beforeAll(async () => {
  await sh(
    "n1",
    `mkdir -p ${DIR}/moved && cd ${DIR} && truncate -s 8M boot.img cd.iso && qemu-img create -f vmdk data.vmdk 8M`,
  );
  // The disk is not bootable, so the firmware waits and the guest costs little CPU.
  const hardware = ["--disk", `${DIR}/boot.img`, "--memory", "32", "--set", "accelerator=tcg"];
  await csvctl("vm", "add", "dev1", ...hardware, "--set", "nic=user", "--start");
});

test.afterAll(async () => {
  if ((await api<Vm[]>("GET", "/v1/vms")).some(({ name }) => name === "dev1")) {
    await csvctl("vm", "stop", "dev1", "--kill");
    await csvctl("vm", "remove", "dev1");
  }
  await sh("n1", `rm -rf ${DIR}`);
});

test("an image is imported, added, grown, limited, moved and detached", async ({ page }) => {
  await signInAs(page, "administer", "volumes/Volume1");
  await tab(page, "Files").click();
  await open(page, "Import disk into Volume1", { "Source image": `${DIR}/data.vmdk` });
  await field(page, "New image").fill(`${DIR}/data.img`);
  await checkAxe(page);
  await confirm(page, "Import disk");
  await expect(orders(page)).toContainText("Import disk into Volume1: done");

  await go(page, "vms/dev1");
  await open(page, "Add disk to dev1");
  await dialog(page).getByLabel("Source").selectOption("existing");
  await field(page, "Disk image").fill(`${DIR}/data.img`);
  await confirm(page, "Add disk");
  await open(page, "Grow disk1", { "New size": "16M" });
  await confirm(page, "Grow");
  await open(page, "Limit disk1", { IOPS: "many" });
  await expectRefusal(page, "Limit", "whole number");
  await field(page, "IOPS").fill("200");
  await confirm(page, "Limit");

  await open(page, "Move disk1");
  await dialog(page).getByLabel("Destination").selectOption("A directory");
  await field(page, "Directory").fill(`${DIR}/moved`);
  await checkAxe(page);
  await confirm(page, "Move");
  await expect(orders(page)).toContainText("Move disk1: done");
  await expect(disk(page, "disk1")).toContainText(/moved\/data\.img.*16 MiB.*200 IOPS/);
  await open(page, "Detach disk1");
  await confirm(page, "Detach");
  await expect(disk(page, "disk1")).toBeHidden();
});

test("a CD is inserted and ejected, and the model and memory wait for a cold start", async ({ page }) => {
  await signInAs(page, "administer", "vms/dev1");
  await open(page, "Add CD drive to dev1", { "ISO image": `${DIR}/cd.iso` });
  await confirm(page, "Add CD drive");
  await open(page, "Eject disk1");
  await confirm(page, "Eject");
  await expect(disk(page, "disk1")).toContainText("Empty");
  await open(page, "Change nic");
  await dialog(page).getByLabel("Model").selectOption("e1000");
  await confirm(page, "Change");
  await expect(row(page, "network interfaces", "e1000")).toContainText("change pending");
  await open(page, "Resize dev1", { Memory: "48M" });
  await confirm(page, "Resize");
  await expect(row(page, "pending changes", "memory_mib")).toContainText("48");
});

test("an operator inserts a CD, and cannot change the other devices", async ({ page }) => {
  await signInAs(page, "operate", "vms/dev1");
  const verbs = ["Grow", "Limit", "Move", "Detach"];
  await expectDisabled(page, "Resize dev1", ...verbs.map((verb) => `${verb} disk`));
  await open(page, "Insert CD into disk1", { "ISO image": `${DIR}/cd.iso` });
  await confirm(page, "Insert CD");
  await expect(disk(page, "disk1")).toContainText("cd.iso");
});
