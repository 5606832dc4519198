// Takes the pictures of the manual. Each step continues from the previous one.
import { expect, type Page } from "@playwright/test";
import { type ChildProcess, execFileSync } from "node:child_process";
import { fact, go, row, tab, test } from "../tests/browser";
import { startDns } from "../tests/client";
import { addUsers, CSVCTL, lab, PASSWORD } from "../tests/lab";
import { serve } from "../tests/session";
import { addServices, addVms, SECOND_SITE } from "./content";

let dns: ChildProcess | undefined;

async function signIn(page: Page, to: string): Promise<void> {
  const { url } = await serve();
  await expect(() => page.goto(`${url}/#/${to}`)).toPass();
  await page.getByLabel("User name").fill("alice");
  await page.getByLabel("Password").fill(PASSWORD);
  await page.keyboard.press("Enter");
  await expect(page.getByRole("banner")).toContainText("alice");
}

async function picture(page: Page, name: string): Promise<void> {
  await expect(page.getByLabel("Loading")).toHaveCount(0);
  await page.screenshot({ path: `../docs/pictures/${name}.png` });
}

test.beforeAll(async () => {
  await Promise.all(["n1", "n2", "n3"].map(addUsers));
  await serve();
  dns = await startDns();
  await addVms();
  await addServices();
});

test.afterAll(() => {
  dns?.kill();
});

test("services", async ({ page }) => {
  await signIn(page, "groups/files");
  await expect(fact(page, "State")).toHaveText("online");
  await picture(page, "group");
  await go(page, "resources/pulse");
  await expect(fact(page, "File exists")).toHaveText("Yes");
  await picture(page, "extension");
});

test("VMs and templates", async ({ page }) => {
  await signIn(page, "vms");
  await expect(row(page, "virtual machines", "web2")).toContainText("running");
  await picture(page, "vms");
});

test("the second site", async ({ page }) => {
  const served = execFileSync(CSVCTL, ["--json", "lab", "console", "--name", SECOND_SITE]);
  const { url, token } = JSON.parse(served.toString());
  await expect(() => page.goto(`${url}/#token=${token}`)).toPass();
  await expect(page.getByRole("banner")).toContainText("may administer");
  await go(page, "snapshots/site-recovery");
  await expect(row(page, "start order", "web2")).toContainText("all");
  await picture(page, "sites");
});

test("the volume", async ({ page }) => {
  await signIn(page, "");
  await expect(row(page, "volumes", "Volume1")).toContainText("redirected");
  await picture(page, "overview");
  await go(page, "volumes/Volume1");
  await expect(page.getByText(/Used: .*iB/)).toBeVisible();
  await picture(page, "volume");
  await tab(page, "Files").click();
  await expect(row(page, "files", "debian.img")).toBeVisible();
  await picture(page, "files");
});

test("a node fails", async ({ page }) => {
  await lab("crash", "n2");
  await signIn(page, "events");
  await page.getByLabel("Containing").fill("n2");
  await expect(row(page, "events", /fenced from .*Volume1/)).toBeVisible();
  await picture(page, "events");
});
