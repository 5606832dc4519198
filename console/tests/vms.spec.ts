// A VM from its installation to its removal. Each test continues where the previous one ended.
import { expect, type Locator, type Page } from "@playwright/test";
import { button, checkAccess, checkAxe, dialog, fact, go, heading, row, test } from "./browser";
import { field } from "./forms";
import { buildInstaller } from "./installer";
import { sh } from "./lab";
import { api, expectDisabled, expectForbidden, signInAs } from "./session";

const VOLUME = "/ClusterStorage/Volume1";

const alert = (page: Page, text: string): Locator => page.getByRole("alert").filter({ hasText: text });

async function press(page: Page, ...names: string[]): Promise<void> {
  for (const name of names) await button(page, name).click();
}

async function confirm(page: Page, verb: string): Promise<void> {
  await checkAxe(page);
  await press(page, verb);
  await expect(dialog(page)).toHaveCount(0);
}

/** Keys that arrive while the firmware runs are lost, so this repeats its question. */
async function expectBooted(page: Page, name: "installer" | "system"): Promise<void> {
  await expect(async () => {
    await page.getByLabel("Terminal input").press("?");
    await expect(page.getByRole("group", { name: "Serial line of" }).getByRole("list")).toContainText(name, {
      timeout: 500,
    });
  }).toPass({ intervals: [0], timeout: 90_000 });
}

async function powerOff(page: Page): Promise<void> {
  await press(page, "Stop app1");
  await dialog(page).getByLabel("How").selectOption("kill");
  await press(page, "Stop");
  await expect(fact(page, "State")).toContainText("stopped");
}

test.afterAll(() => sh("n1", `rm -f ${VOLUME}/app1*`));

test("a VM is created and installed from an uploaded ISO", async ({ page }) => {
  const next = (): Promise<void> => checkAxe(page).then(() => press(page, "Next"));
  await signInAs(page, "administer", "vms");
  await page.getByRole("link", { name: "Create a VM" }).click();
  await field(page, "Name").fill("Web Server 01");
  await expect(field(page, "Name")).toHaveAccessibleDescription(/must not contain spaces/);
  await expect(button(page, "Next")).toBeDisabled();
  await field(page, "Name").fill("app1");
  await field(page, "CPUs").fill("1");
  await field(page, "Memory").fill("32 MB");
  await next();
  await field(page, "Size").fill("plenty");
  await expect(alert(page, "plenty")).toBeVisible();
  await expect(button(page, "Next")).toBeDisabled();
  await checkAxe(page);
  await field(page, "Size").fill("64M");
  await next();
  await press(page, "Browse for ISO image");
  const buffer = buildInstaller(test.info().outputDir);
  await page
    .locator("input[type=file]")
    .setInputFiles({ name: "app1, v2.iso", mimeType: "application/octet-stream", buffer });
  await expect(field(page, "ISO image")).toHaveValue(`${VOLUME}/app1, v2.iso`);
  await next();
  await next();
  await checkAxe(page);
  await press(page, "Create", "Serial line");
  await expectBooted(page, "installer");
  await page.getByLabel("Terminal input").press("i");
  await expectBooted(page, "system");
  await expect(row(page, "disks", "app1.img")).toContainText(/64 MiB.*IOPS.*IOPS.*512 B in total/);
  await expect(row(page, "network interfaces", "NAT")).toContainText("52:54:");
  await expect(fact(page, "CPU usage")).toContainText("%");
});

test("edits stay pending through a live migration, and the screen follows", async ({ page }) => {
  await signInAs(page, "administer", "vms/app1");
  await press(page, "Edit app1", "More properties");
  await field(page, "Memory").fill("48M");
  await field(page, "vnc").fill("foo:bar");
  await press(page, "Save");
  await expect(alert(page, "vnc takes")).toBeVisible();
  await page.getByRole("checkbox", { name: "Screen" }).uncheck();
  await confirm(page, "Save");
  await press(page, "Add disk to app1");
  await field(page, "Size").fill("64M");
  await field(page, "File name").fill("app1.img");
  await press(page, "Add disk");
  await expect(alert(page, "already exists")).toBeVisible();
  await field(page, "File name").fill("app1-data.img");
  await page.getByLabel("Allocate space").check();
  await confirm(page, "Add disk");
  await press(page, "Change disk1");
  await expect(field(page, "ISO image")).toHaveValue(`${VOLUME}/app1, v2.iso`);
  await confirm(page, "Cancel");
  await press(page, "Detach disk1", "Detach", "Add interface to app1");
  await confirm(page, "Add interface");
  await press(page, "Revert nic1", "Revert");
  await expect(row(page, "pending changes", "nic1")).toHaveCount(0);

  const to = (await fact(page, "Node").textContent()) === "n1" ? "n2" : "n1";
  await press(page, "Move app1");
  await page.getByLabel("To node").selectOption(to);
  await press(page, "Move");
  await expect(fact(page, "Node")).toHaveText(to);
  await press(page, "Screen");
  await expect(button(page, "Send Ctrl+Alt+Del")).toBeEnabled();
  await expect(fact(page, "Memory")).toHaveText("32 MiB 48 MiB pending");
  await expect(row(page, "disks", "v2.iso")).toContainText("removal pending");
  await checkAccess(page);
});

test("a reader sees the usage and is refused each change", async ({ page }) => {
  await signInAs(page, "read", "vms/app1");
  await expect(row(page, "disks", "app1.img")).toContainText("in total");
  const verbs = [
    "Move",
    "Stop",
    "Pause",
    "Reset",
    "Edit",
    "Remove",
    "Add disk to",
    "Add CD drive to",
    "Add interface to",
  ];
  await expectDisabled(page, "Revert vnc", ...verbs.map((verb) => `${verb} app1`));
  await expect(button(page, "Screen")).toBeDisabled();
  await go(page, "vms");
  await expectDisabled(page, "Create a VM", "Import from libvirt");
  await expectForbidden(
    page,
    "PUT /v1/vms/app1",
    "DELETE /v1/vms/app1",
    "PUT /v1/volumes/Volume1/disks/app1-more.img",
    "POST /v1/resources/app1/control",
    ...["start", "stop", "move", "lines", "import", "export"].map((verb) => `POST /v1/vms/app1/${verb}`),
  );
});

test("an operator pauses, resets and restarts it, and learns why it has no screen", async ({ page }) => {
  await signInAs(page, "operate", "vms/app1");
  await press(page, "Pause app1");
  await expect(fact(page, "State")).toContainText("paused");
  await press(page, "Resume app1", "Reset app1");
  await confirm(page, "Reset");
  await powerOff(page);
  await expect(row(page, "disks", "app1-data.img")).toContainText("64 MiB");
  await expect(row(page, "network interfaces", "NAT")).toContainText("52:54:");
  await go(page, "vms");
  await page.getByLabel("Select app1").check();
  await press(page, "Start 1 VM");
  await confirm(page, "Start");
  await expect(row(page, "virtual machines", "app1")).toContainText("running");
  await go(page, "vms/app1");
  await expect(row(page, "disks", "app1-data.img")).toContainText("64 MiB");
  await expect(fact(page, "Memory")).toHaveText("48 MiB");
  await press(page, "Screen");
  await expect(alert(page, "app1 has no screen")).toBeVisible();
  await expect(page.getByText("Connect again")).toHaveCount(0);
  await press(page, "Serial line");
  await expectBooted(page, "system");
});

// This lab has no libvirt; tests/machines/libvirt.rs covers the operations themselves.
test("import and export send their requests", async ({ page }) => {
  const vm = await api<object>("GET", "/v1/vms/app1");
  await page.route("**/v1/vms/app1", (route) => route.fulfill({ json: { ...vm, kind: "LibvirtDomain" } }));
  await page.route("**/v1/vms/app1/{import,export}", (route) => route.fulfill({ json: { changed: true } }));
  await signInAs(page, "administer", "vms/app1");
  await press(page, "Export app1 to libvirt", "Export", "Import from libvirt");
  await field(page, "Name in libvirt").fill("app1");
  await confirm(page, "Import");
});

test("only a stopped VM is renamed, and removed with its disks", async ({ page }) => {
  await signInAs(page, "administer", "vms/app1");
  await expect(button(page, "Remove app1")).toHaveAccessibleDescription("Stop it first.");
  await powerOff(page);
  await press(page, "Rename app1");
  await field(page, "New name").fill("app2");
  await confirm(page, "Rename");
  await expect(heading(page)).toHaveText("app2");
  await press(page, "Remove app2");
  await page.getByLabel("Also delete its disks").check();
  await press(page, "Remove");
  await expect(heading(page)).toHaveText("Virtual machines");
  expect(await api("GET", "/v1/groups")).not.toContainEqual(expect.objectContaining({ name: "app2" }));
  expect(await sh("n1", `cd ${VOLUME} && ls app1*`)).toContain("v2.iso");
  expect(await sh("n1", `cd ${VOLUME} && ls app1*`)).not.toContain(".img");
});
