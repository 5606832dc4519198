// What the overview says while storage or the quorum is lost. Each test ends its outage.
import { expect, type Locator, type Page } from "@playwright/test";
import type { Cluster, Group } from "../src/api/types";
import { test, tile } from "./browser";
import { csvctl, lab, sh } from "./lab";
import { api, ensureVolume2, serve, signInAs } from "./session";

const alerts = (page: Page): Locator => page.getByRole("region", { name: "Alerts" });

test.beforeAll(async () => {
  await serve();
  await ensureVolume2();
});

test("a VM on an offline volume has an alert", async ({ page }) => {
  const disk = "/ClusterStorage/Volume2/stranded.img";
  await sh("n1", `truncate -s 8M ${disk}`);
  await csvctl(
    "vm",
    "add",
    "stranded",
    "--disk",
    disk,
    "--memory",
    "32",
    "--set",
    "accelerator=tcg",
    "--start",
  );
  await signInAs(page, "read");
  await csvctl("volume", "offline", "Volume2", "--force");
  await expect(alerts(page).getByRole("link", { name: "Show stranded" }).first()).toBeVisible();
  await expect(tile(page, "volumes online")).toHaveText("1 of 2");
  await expect(page.getByText("The cluster is healthy")).toBeHidden();
  await csvctl("volume", "online", "Volume2");
  await ensureVolume2();
  await csvctl("vm", "stop", "stranded", "--kill");
  await csvctl("vm", "remove", "stranded");
  await sh("n1", `rm ${disk}`);
});

test("a cluster without an online volume is not healthy", async ({ page }) => {
  await csvctl("vm", "stop", "web1", "--kill");
  await signInAs(page, "read");
  for (const volume of ["Volume1", "Volume2"]) await csvctl("volume", "offline", volume);
  await expect(alerts(page)).toContainText("No volume is online");
  await expect(page.getByText("The cluster is healthy")).toBeHidden();
  for (const volume of ["Volume1", "Volume2"]) await csvctl("volume", "online", volume);
  await ensureVolume2();
  await csvctl("vm", "start", "web1");
});

test("a volume whose LUN no node reaches does not count as online", async ({ page }) => {
  await signInAs(page, "read");
  await expect(tile(page, "volumes online")).toHaveText("2 of 2");
  for (const node of ["n1", "n2"]) await lab("fail-path", node);
  await expect(alerts(page)).toContainText(/No node reaches the LUN of Volume1|Volume1 is not online.*path/);
  await expect(tile(page, "volumes online")).toHaveText("1 of 2");
  for (const node of ["n1", "n2"]) await lab("heal-path", node);
  await expect(tile(page, "volumes online")).toHaveText("2 of 2");
});

test("a node without quorum counts only itself", async ({ page }) => {
  if ((await api<Group>("GET", "/v1/groups/console")).node === "n3")
    await csvctl("group", "move", "console", "--to", "n1");
  await signInAs(page, "read");
  await expect(tile(page, "nodes up")).toHaveText("3 of 3");
  // The console's address stays with the majority, so the page gets this one reply from the isolated node.
  await page.route("**/v1/cluster", async (route) =>
    route.fulfill({ json: JSON.parse(await csvctl("--on", "n3", "api", "GET", "/v1/cluster")) }),
  );
  await lab("partition", "n3");
  await expect(page.getByText("n3 has no quorum").first()).toBeVisible();
  await expect(tile(page, "nodes up")).toHaveText("1 of 3");
  await expect(tile(page, "volumes online")).toHaveText("0 of 2");
  await page.unrouteAll({ behavior: "ignoreErrors" });
  await lab("heal");
  await expect
    .poll(() => api<Cluster>("GET", "/v1/cluster"))
    .toMatchObject({ nodes: { working: 3 }, volumes: { working: 2 } });
});
