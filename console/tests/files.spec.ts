// The files of a volume. Each test continues where the previous one has stopped.
import { expect, type Page } from "@playwright/test";
import { randomBytes } from "node:crypto";
import fs from "node:fs";
import type { Volume } from "../src/api/types";
import { button, checkAccess, checkAxe, orders, row, tab, test } from "./browser";
import { confirm, expectRefusal } from "./forms";
import { LAB_DIR, sh } from "./lab";
import { api, expectDisabled, expectForbidden, signInAs } from "./session";

const AT = "/v1/volumes/Volume1";
const NAME = "Debian ä+1.iso";
const DATA = randomBytes(300_000);
const WRITES = /\/uploads\/.*offset_bytes/;

async function openFiles(page: Page): Promise<void> {
  await tab(page, "Files").click();
  await button(page, "media/").click();
}

function upload(page: Page, name: string): Promise<void> {
  const file = `${LAB_DIR}/${name}`;
  if (!fs.existsSync(file)) fs.writeFileSync(file, DATA);
  return page.locator("input[type=file]").setInputFiles(file);
}

test.afterAll(async () => {
  await sh("n1", `cd ${(await api<Volume>("GET", AT)).path}; rm -rf media .csv-uploads`);
});

test("an upload survives a reload and a lost reply, and can be downloaded", async ({ page }) => {
  await signInAs(page, "administer", "volumes/Volume1");
  await tab(page, "Files").click();
  await button(page, "Create directory in Volume1").click();
  await page.getByRole("textbox", { name: "Name" }).fill("..");
  await expectRefusal(page, "Create directory", "cannot contain");
  await page.getByRole("textbox", { name: "Name" }).fill("media");
  await confirm(page, "Create directory");
  await button(page, "media/").click();
  await expect(page.getByText("This directory is empty")).toBeVisible();

  // The first KiB arrives, and then the connection stalls.
  await page.route(WRITES, async (route) => {
    if (route.request().url().endsWith("=0")) await route.continue({ postData: DATA.subarray(0, 1024) });
  });
  await Promise.all([page.waitForRequest(/offset_bytes=1024$/), upload(page, NAME)]);
  await button(page, `Pause upload of media/${NAME}`).click();
  await expect(row(page, "unfinished uploads", NAME)).toContainText("1 KiB of 293 KiB");
  await checkAxe(page);
  await page.unrouteAll();

  await page.reload();
  await expect(button(page, "Create directory in media")).toBeVisible();
  const resumed = page.waitForRequest(WRITES);
  await upload(page, NAME);
  expect((await resumed).url()).toMatch(/offset_bytes=1024$/);
  const download = page.waitForEvent("download");
  await button(page, `Download ${NAME}`).click();
  expect(fs.readFileSync(await (await download).path()).equals(DATA)).toBe(true);
  await upload(page, NAME);
  await expect(page.getByRole("alert").filter({ hasText: "already exists" })).toBeVisible();

  await page.route(WRITES, async (route) => {
    await route.fetch({ postData: DATA });
    await route.abort();
  });
  await upload(page, "second.iso");
  await expect(page.getByText("media/second.iso: done")).toBeVisible();
});

test("a reader can browse, and is refused everything else", async ({ page }) => {
  await signInAs(page, "read", "volumes/Volume1");
  await openFiles(page);
  await expectDisabled(page, "Upload", "Create directory in media", `Download ${NAME}`, `Delete ${NAME}`);
  await expectForbidden(
    page,
    `POST ${AT}/uploads`,
    `PUT ${AT}/uploads/a`,
    `DELETE ${AT}/uploads/a`,
    `PUT ${AT}/directories?path=a`,
    `GET ${AT}/files/content?path=a`,
    `DELETE ${AT}/files?path=a`,
  );
});

test("unused files and uploads can be deleted, and the disk of a VM cannot", async ({ page }) => {
  await api("POST", `${AT}/uploads`, { path: "media/rescue.iso", size_bytes: 2 ** 20 });
  await signInAs(page, "administer", "volumes/Volume1");
  await tab(page, "Files").click();
  const disk = row(page, "files", /web1\.img.*vm-web1 \(pid \d+\) on n\d/);
  await expect(disk.getByRole("cell", { name: "web1", exact: true })).toBeVisible();
  await checkAccess(page);
  await disk.getByRole("button", { name: "Delete" }).click();
  await expectRefusal(page, "Delete", "is used by VM web1");
  await confirm(page, "Cancel");

  await button(page, "Discard upload of media/rescue.iso").click();
  await confirm(page, "Discard");
  await expect(page.getByRole("table", { name: "unfinished uploads" })).toBeHidden();
  await button(page, "media/").click();
  await button(page, `Delete ${NAME}`).click();
  await confirm(page, "Delete");
  await expect(row(page, "files", NAME)).toBeHidden();
});

test("the download of a file that was deleted says why it fails", async ({ page }) => {
  await sh("n1", "echo text >/ClusterStorage/Volume1/fleeting");
  await signInAs(page, "administer", "volumes/Volume1/files");
  await expect(button(page, "Download fleeting")).toBeVisible();
  // The list stays as it is, as it does between two polls.
  await page.route(/\/files\?/, () => {});
  await sh("n1", "rm /ClusterStorage/Volume1/fleeting");
  await button(page, "Download fleeting").click();
  await expect(orders(page)).toContainText(/Download fleeting: failed.*fleeting/);
});
