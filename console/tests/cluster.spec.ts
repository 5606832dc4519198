// The cluster's configuration and the upkeep of a volume, against a lab. Each test undoes its changes.
import { expect, type Page } from "@playwright/test";
import { spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import type { Schemas } from "../src/api/types";
import { button, checkAccess, checkAxe, dialog, go, orders, row, tab, test } from "./browser";
import { confirm, expectRefusal } from "./forms";
import { CSVCTL, csvctl, LAB, sh } from "./lab";
import { api, expectDisabled, expectForbidden, serve, signInAs } from "./session";

async function downloaded(page: Page, name: string): Promise<string> {
  const [download] = await Promise.all([page.waitForEvent("download"), button(page, name).click()]);
  return fs.readFileSync(await download.path(), "utf8");
}

/** Runs on a node, since the lab has no route to this host. Prints its port, then each request, until stdin closes. */
const WEBHOOK = `const server = require("http").createServer((request, response) =>
  request.on("end", () => response.end()).pipe(process.stdout));
server.listen(0, process.argv[1], () => console.log(String(server.address().port)));
process.stdin.on("end", () => process.exit()).resume();`;

test("backup, feature level and settings", async ({ page }) => {
  await signInAs(page, "administer", "cluster");
  expect(await downloaded(page, "Download backup")).toContain("PRIVATE KEY");
  const dump = await downloaded(page, "Download dump");
  expect(JSON.parse(dump).volumes).toHaveProperty("Volume1");
  expect(dump).not.toContain("PRIVATE KEY");
  await checkAccess(page);
  await page.getByRole("button", { name: "Raise feature level" }).click();
  await confirm(page, "Raise feature level");
  await expect(orders(page)).toContainText("No change was needed");

  await tab(page, "Settings").click();
  await page.getByLabel("Filter settings").fill("balance_period");
  await button(page, "Change balance_period_ms").click();
  await page.getByLabel("Value").fill("soon");
  await expectRefusal(page, "Change", "soon");
  await page.getByLabel("Value").fill("90min");
  await page.keyboard.press("Enter");
  await expect(row(page, "settings", "balance_period_ms")).toContainText("5400000 ms changed");
  await checkAxe(page);
  await button(page, "Change balance_period_ms").click();
  await page.getByRole("button", { name: "Use the default" }).click();
  await confirm(page, "Change");
  await expect(row(page, "settings", "balance_period_ms")).not.toContainText("changed");
});

test("votes and networks", async ({ page }) => {
  await signInAs(page, "administer", "cluster/quorum");
  for (const mayVote of [false, true]) {
    await button(page, "Change votes").click();
    await dialog(page).getByLabel("n3").setChecked(mayVote);
    if (mayVote) await checkAxe(page);
    await confirm(page, "Change");
    await expect(row(page, "votes", "n3")).toContainText(mayVote ? "upYes" : "upNo");
  }
  await checkAxe(page);

  await tab(page, "Networks").click();
  await button(page, "Change network use").click();
  await page.getByLabel("VM migration").selectOption({ index: 1 });
  await page.getByRole("checkbox").first().check();
  await expectRefusal(page, "Change", "cannot exclude");
  await page.getByRole("checkbox").first().uncheck();
  await confirm(page, "Change");
  await expect(row(page, "networks", "VM migration")).toBeVisible();
  await checkAxe(page);
  await api("PUT", "/v1/networks", { migration: "any" });
});

test("a test alert reaches the webhook", async ({ page }) => {
  let received = "";
  const { address } = await api<Schemas["Node"]>("GET", "/v1/nodes/n1");
  const server = spawn(CSVCTL, [
    "lab",
    "exec",
    "--name",
    LAB,
    "n1",
    "--",
    process.execPath,
    "-e",
    WEBHOOK,
    address,
  ]);
  const port = Number(String(await once(server.stdout, "data")));
  server.stdout.on("data", (chunk) => (received += chunk));
  try {
    await signInAs(page, "administer", "cluster/alerts");
    await button(page, "Set alert recipients").click();
    await page.getByLabel("Webhook URL").fill(`http://${address}:${port}/secret-path`);
    await page.getByLabel("Send mail").check();
    await expectRefusal(page, "Set", "mail server URL is not valid");
    await page.getByLabel("Send mail").uncheck();
    await confirm(page, "Set");
    await button(page, "Send a test alert").click();
    await expect(orders(page)).toContainText("Send a test alert: done");
    await expect.poll(() => received).toContain("This is a test");
    await expect(page.getByRole("main")).not.toContainText("secret-path");
    await checkAxe(page);
  } finally {
    await api("PUT", "/v1/notifications", {});
    server.stdin.end();
  }
});

test("tokens and roles", async ({ page, request }) => {
  await signInAs(page, "administer", "cluster/access");
  const { roles } = await api<Schemas["Web"]>("GET", "/v1/web");
  await button(page, "Create a token").click();
  await page.getByLabel("Name").fill("two words");
  await expectRefusal(page, "Create", "name");
  await page.getByLabel("Name").fill("monitoring");
  await confirm(page, "Create");
  const headers = { Authorization: `Bearer ${await page.getByLabel("Secret of monitoring").inputValue()}` };
  const status = async () => (await request.get(`${(await serve()).url}/v1/nodes`, { headers })).status();
  expect(await status()).toBe(200);
  await checkAxe(page);
  await button(page, "Revoke monitoring").click();
  await confirm(page, "Revoke");
  await expect.poll(status).toBe(401);

  await button(page, "Assign a role").click();
  await page.getByLabel("User group").fill("night shift");
  await page.getByLabel("Role", { exact: true }).selectOption("operate");
  await checkAxe(page);
  await confirm(page, "Assign");
  await expect(row(page, "roles", "night shift")).toContainText("Operate");
  await button(page, "Remove the role of night shift").click();
  await confirm(page, "Remove");
  await expect.poll(async () => (await api<Schemas["Web"]>("GET", "/v1/web")).roles).toEqual(roles);
});

test("web settings that cannot work are refused with the reason", async ({ page }) => {
  await signInAs(page, "administer", "cluster/web");
  const pem = await downloaded(page, "Download the certificate");
  await checkAxe(page);
  await button(page, "Change web settings").click();
  await page.getByLabel("Session lifetime").fill("8d");
  await expectRefusal(page, "Change", "session lifetime");
  await confirm(page, "Cancel");

  await button(page, "Replace the certificate").click();
  const choose = (encoding: BufferEncoding) =>
    page
      .locator("input[type=file]")
      .first()
      .setInputFiles({
        name: "chain.pem",
        mimeType: "text/plain",
        buffer: Buffer.from(`\ufeff${pem.replaceAll("\n", "\r\n")}`, encoding),
      });
  await choose("utf16le");
  await expect(dialog(page)).toContainText("chain.pem is encoded as UTF-16");
  await choose("utf8");
  await expect(page.getByLabel("Certificate chain")).toHaveValue(pem);
  await page.getByLabel("Private key").fill("nothing");
  await expectRefusal(page, "Replace", "key");
  await confirm(page, "Cancel");

  await button(page, "Set up single sign-on").click();
  for (const label of ["Issuer URL", "Client ID", "Client secret"])
    await page.getByLabel(label).fill("no value");
  await expectRefusal(page, "Set up", "issuer is not valid");
});

test("a volume is configured, inspected, checked and trimmed", async ({ page }) => {
  const { preferred, control } = await api<Schemas["Volume"]>("GET", "/v1/volumes/Volume1");
  await signInAs(page, "administer", "volumes/Volume1");
  await button(page, "Configure Volume1").click();
  await page.getByLabel("Preferred owner 1").selectOption("n2");
  await page.getByLabel("Preferred owner 2").selectOption("n1");
  await page.getByLabel("Transport").selectOption("port");
  await checkAxe(page);
  await confirm(page, "Configure");
  await expect(page.getByRole("definition")).toContainText(["n2, n1", "Control port only"]);
  await api("PUT", "/v1/volumes/Volume1", { preferred });
  await api("PUT", "/v1/volumes/Volume1/mode", { control });

  const file = "/ClusterStorage/Volume1/locked";
  await sh("n1", `dd if=/dev/zero of=${file} bs=64k count=1 conv=fsync`);
  const holder = sh("n1", `flock ${file} sh -c 'while [ -s ${file} ]; do sleep 0.2; done'; rm ${file}`);
  await tab(page, "Locks").click();
  await page.getByLabel("Filter locks").fill("locked");
  await expect(row(page, "locks", "locked")).toContainText("exclusive flock");
  await checkAxe(page);
  await tab(page, "Diagnostics").click();
  await page.getByLabel("Path within the volume").fill("locked");
  await page.keyboard.press("Enter");
  await expect(row(page, "extents", /^0/)).toBeVisible();
  await checkAxe(page);
  await Promise.all([holder, sh("n1", `: >${file}`)]);

  await tab(page, "Maintenance").click();
  await button(page, "Check Volume1").click();
  await expect(row(page, "results", "Check Volume1")).toContainText("no damage seen");
  await button(page, "Trim Volume1").click();
  await expect(row(page, "results", "Trim Volume1")).toContainText("Discarded");
  await button(page, "Grow Volume1").click();
  await confirm(page, "Grow");
  await expect(orders(page)).toContainText("expand the LUN on the storage first");
  await checkAxe(page);
  await go(page, "tasks");
  await expect(row(page, "tasks", "Grow Volume1")).toContainText("failed");
  await checkAxe(page);
});

test("a reader can change nothing", async ({ page }) => {
  await signInAs(page, "read");
  const controls = {
    cluster: ["Download backup", "Download dump"],
    "cluster/quorum": ["Change votes", "Use a disk as witness", "Use a host as witness"],
    "cluster/networks": ["Change network use"],
    nodes: ["Balance the nodes", "Join a node", "Drain n1", "Evict n1"],
    volumes: ["Create a volume", "Add an existing LUN as a volume"],
    "volumes/Volume1": ["Move", "Set mode of", "Configure", "Take offline", "Remove"].map(
      (verb) => `${verb} Volume1`,
    ),
  };
  for (const [to, names] of Object.entries(controls)) {
    await go(page, to);
    await expectDisabled(page, ...names);
  }
  await tab(page, "Maintenance").click();
  await expectDisabled(page, "Grow Volume1", "Trim Volume1", "Check Volume1");
  await button(page, "Trim Volume1").focus();
  await expect(page.getByRole("tooltip")).toContainText("needs the role administer");
  await go(page, "cluster/settings");
  await expect(page.getByRole("button", { name: "Change" }).first()).toBeDisabled();
  for (const name of ["Alerts", "Access", "Web"]) {
    await tab(page, name).click();
    await expect(page.getByRole("tabpanel", { name })).toContainText("Access restricted");
  }
  const paths: Record<string, object> = JSON.parse(fs.readFileSync("../docs/openapi.json", "utf8")).paths;
  const all = Object.entries(paths).flatMap(([at, methods]) =>
    Object.keys(methods).map((method) => `${method.toUpperCase()} ${at.replace(/\{.*?\}/g, "none")}`),
  );
  await expectForbidden(page, ...all.filter((request) => !/^GET|\/session$/.test(request)));
});

test("draining the node that serves the console reports the outcome", async ({ page }) => {
  await serve();
  await csvctl("group", "move", "console", "--to", "n3");
  await signInAs(page, "operate", "nodes");
  await expect(page.getByRole("banner")).toContainText("served by n3");
  await button(page, "Drain n3").click();
  await button(page, "Drain").click();
  await expect(orders(page)).toContainText("Drain n3: done");
  await expect(page.getByRole("banner")).toContainText(/served by n[12]/);
  await button(page, "Resume n3").click();
  await expect(button(page, "Pause n3")).toBeVisible();
});
