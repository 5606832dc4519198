// Volume renames and subvolumes. The API is mocked, so these need no lab.
import { expect, type Page } from "@playwright/test";
import type { Subvolume, Volume } from "../src/api/types";
import { button, checkAxe, dialog, go, heading, row, tab, test } from "./browser";
import { confirm, expectRefusal } from "./forms";

const VOLUME: Volume = {
  name: "Volume1",
  path: "/ClusterStorage/Volume1",
  fs: "xfs",
  state: "online",
  reason: "",
  coordinator: "n1",
  preferred: [],
  modes: [],
  id: "1",
  epoch: 1,
  since_unix_ms: 1,
  online: true,
  members: [],
  control: "auto",
};
const RENAMED: Volume = { ...VOLUME, renamed_to: "IT", path: "/ClusterStorage/IT", old_names: ["Volume1"] };

interface Api {
  volume: Volume;
  subvolumes: Subvolume[];
  /** Each refuses one change request. */
  refusals: string[];
  accepted: unknown[];
}

/** Opens the volume's page. The test may change the state that it gets back. */
async function open(page: Page, volume: Volume): Promise<Api> {
  const api: Api = { volume, subvolumes: [], refusals: [], accepted: [] };
  await page.route("**/*", (route) => {
    const request = route.request();
    const { pathname, search } = new URL(request.url());
    if (!pathname.startsWith("/v1/")) return route.fulfill({ path: `../target/console${pathname}` });
    if (request.method() !== "GET") {
      const detail = api.refusals.shift();
      if (detail) return route.fulfill({ status: 409, json: { detail, next: "" } });
      api.accepted.push([`${request.method()} ${pathname}${search}`, request.postDataJSON()]);
      return route.fulfill({ json: { changed: true } });
    }
    const replies: Record<string, object> = {
      session: { user: "alice", role: "administer" },
      cluster: { name: "mocked", node: "n1" },
      events: [],
      tasks: [],
      volumes: [api.volume],
      "volumes/Volume1": api.volume,
      subvolumes: api.subvolumes,
    };
    const json = replies[pathname.slice("/v1/".length)];
    return route.fulfill(json ? { json } : { status: 404, json: { detail: "not mocked", next: "" } });
  });
  await page.goto("https://console.test/index.html#/volumes/Volume1");
  await tab(page, "Subvolumes").click();
  return api;
}

test("a volume is renamed, and its old paths are dropped", async ({ page }) => {
  const api = await open(page, VOLUME);
  await expect(page.getByRole("heading", { name: "Old paths" })).toHaveCount(0);
  await button(page, "Rename Volume1").click();
  await dialog(page).getByLabel("New name").fill("IT");
  await checkAxe(page);
  await confirm(page, "Rename");
  api.volume = RENAMED;
  await expect(heading(page)).toHaveText("IT (Volume1)");

  await button(page, "Drop old paths of IT").click();
  await expect(dialog(page)).toContainText("/ClusterStorage/Volume1 will stop working");
  api.refusals.push("vm1 is running");
  await expectRefusal(page, "Drop old paths", "vm1 is running");
  await confirm(page, "Drop old paths");
  expect(api.accepted).toEqual([
    ["POST /v1/volumes/Volume1/rename", { to: "IT" }],
    ["DELETE /v1/volumes/Volume1/old-paths", null],
  ]);
  await go(page, "volumes");
  await expect(page.getByRole("link", { name: "IT (Volume1)" })).toHaveAttribute("href", "#/volumes/Volume1");
});

test("a subvolume is created, resized and removed", async ({ page }) => {
  const api = await open(page, RENAMED);
  const limit = dialog(page).getByLabel("Limit");
  await button(page, "Create a subvolume").click();
  await dialog(page).getByLabel("Name").fill("HR");
  await limit.fill("500G");
  await checkAxe(page);
  await confirm(page, "Create");
  api.subvolumes = [
    { name: "HR", volume: "Volume1", path: "/ClusterStorage/HR", size_bytes: 500 * 2 ** 30, used_bytes: 0 },
    { name: "Lab", volume: "Volume1", path: "/ClusterStorage/Lab", warning: "space is not limited yet" },
    { name: "Sales", volume: "Volume2", path: "/ClusterStorage/Sales" },
  ];
  await expect(row(page, "subvolumes", "/HR").locator("td")).toHaveText([
    "HR",
    "/ClusterStorage/HR",
    "0 B",
    "500 GiB",
    "–",
    /Resize/,
  ]);
  await expect(row(page, "subvolumes", "/Lab")).toContainText("not limited yet");
  await expect(row(page, "subvolumes", "/Sales")).toHaveCount(0);
  await checkAxe(page);

  // The task list may cover these buttons.
  await button(page, "Resize HR").press("Enter");
  await expect(limit).toHaveValue("500G");
  await limit.fill("0");
  await confirm(page, "Resize");
  await button(page, "Remove HR").press("Enter");
  await confirm(page, "Remove");
  expect(api.accepted).toEqual([
    ["PUT /v1/subvolumes/HR?exists=false", { volume: "Volume1", size_mib: "500G" }],
    ["PUT /v1/subvolumes/HR", { size_mib: "0" }],
    ["DELETE /v1/subvolumes/HR", null],
  ]);
});
