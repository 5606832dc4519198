// Groups, resources and types, against a lab. Each test continues from the previous one, and the last cleans up.
import { expect, type Locator, type Page } from "@playwright/test";
import { type ChildProcess, execFileSync } from "node:child_process";
import fs from "node:fs";
import type { Group, Resource } from "../src/api/types";
import { GROUP_DEFAULTS, RESOURCE_DEFAULTS } from "../src/forms/policy";
import { layOut } from "../src/groups/layout";
import { button, checkAccess, checkAxe, dialog, fact, go, heading, row, tab, test } from "./browser";
import { address, DNS, resolve, startDns, writeNote } from "./client";
import { csvctl, LAB, PASSWORD, sh } from "./lab";
import { api, expectDisabled, expectForbidden, serve, signInAs } from "./session";

const EXAMPLE = "../crates/resource/examples/c/heartbeat_file";
// The directory of the lab may be mounted noexec.
const LIBRARY = `/var/tmp/${LAB}-heartbeat_file.so`;
const SHARED = "/ClusterStorage/Volume1/office";
const SHARE_HOST = 120;

let dns: ChildProcess | undefined;

const field = (page: Page, label: string): Locator => dialog(page).getByLabel(label, { exact: true });
const resource = (name: string): Promise<Resource> => api("GET", `/v1/resources/${name}`);

async function press(page: Page, ...names: string[]): Promise<void> {
  for (const name of names) await button(page, name).click();
}

async function fill(page: Page, values: Record<string, string>): Promise<void> {
  for (const [label, value] of Object.entries(values)) await field(page, label).fill(value);
}

async function confirm(page: Page, ...names: string[]): Promise<void> {
  await press(page, ...names);
  await expect(dialog(page)).toHaveCount(0);
}

async function expectRefusal(page: Page, verb: string, reason: string): Promise<void> {
  await press(page, verb);
  await expect(dialog(page).getByRole("alert")).toContainText(reason);
}

async function beginResource(page: Page, name: string, type: string): Promise<void> {
  await press(page, "Add a resource to office");
  await fill(page, { "Resource name": name });
  await field(page, "Type").selectOption(type);
}

function controlStatus(page: Page, control: object): Promise<number> {
  const options = {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(control),
  };
  return page.evaluate(
    async (options) => (await fetch("v1/resources/pulse/control", options)).status,
    options,
  );
}

test.beforeAll(async () => {
  await serve();
  dns = await startDns();
  execFileSync("cc", [
    "-shared",
    "-fPIC",
    "-I../crates/resource/include",
    "-o",
    LIBRARY,
    `${EXAMPLE}.c`,
    "-lpthread",
  ]);
});

test.afterAll(() => {
  dns?.kill();
  fs.rmSync(LIBRARY, { force: true });
});

test("the graph marks alternatives and routes long edges around boxes", () => {
  const { boxes, edges } = layOut([
    { name: "c", needs: [{ any: [{ resource: "a" }, { resource: "b" }] }] },
    { name: "b", needs: [{ resource: "a" }] },
    { name: "a", needs: [] },
  ]);
  expect(boxes.map(({ resource }) => resource.name)).toEqual(["a", "b", "c"]);
  expect(edges.map(({ isAlternative }) => isAlternative)).toEqual([false, true, true]);
  expect(edges[1]!.cells.map(({ row }) => row)).toEqual([0, 1, 0]);
});

test("a file share group is created, and a client writes to the share", async ({ page }) => {
  await signInAs(page, "administer", "volumes/Volume1");
  await tab(page, "Files").click();
  await press(page, "Create directory in Volume1");
  await fill(page, { Name: "office" });
  await confirm(page, "Create directory");

  await go(page, "groups");
  await press(page, "Create a group", "Add preferred node");
  await fill(page, { "Group name": "console" });
  await expectRefusal(page, "Create", "already");
  await fill(page, { "Group name": "office" });
  await confirm(page, "Create");
  expect((await api<Group>("GET", "/v1/groups/office")).policy).toEqual({
    ...GROUP_DEFAULTS,
    preferred: ["n1"],
  });

  await beginResource(page, "office-ip", "IPAddress");
  await fill(page, { address: `${address(300)}/24` });
  await expectRefusal(page, "Add", address(300));
  await fill(page, { address: `${address(SHARE_HOST)}/24` });
  await confirm(page, "Add");
  expect((await resource("office-ip")).policy).toEqual(RESOURCE_DEFAULTS);

  await beginResource(page, "office-name", "NetworkName");
  await press(page, "Optional properties");
  await fill(page, {
    name: "office",
    zone: DNS.zone,
    server: address(DNS.host),
    tsig_key: DNS.key,
    tsig_secret: DNS.secret,
  });
  await expect(field(page, "tsig_secret")).toHaveAttribute("type", "password");
  await confirm(page, "Add");
  // The DNS update below works only if this edit keeps the secret.
  await press(page, "Edit resource office-name");
  await expect(field(page, "tsig_secret")).toHaveValue("");
  await field(page, "office-ip").check();
  await confirm(page, "Save");

  await beginResource(page, "office-share", "FileShare");
  await press(page, "Optional properties");
  await fill(page, {
    share: "docs",
    path: SHARED,
    full_users: "backup",
    "Dependency expression": "[office-ip] and [office-name]",
  });
  await confirm(page, "Add");
  await press(page, "Start office");
  await expect(fact(page, "State")).toHaveText("online");
  await page.reload();
  const graph = page.getByRole("list", { name: "Resources in start order" });
  await expect(graph.getByRole("link")).toHaveText(["office-ip", "office-name", "office-share"]);
  await checkAccess(page);

  await graph.getByRole("link", { name: "office-share" }).press("Enter");
  await press(page, "Run a verb on office-share");
  await fill(page, { Arguments: "user=backup" });
  await expectRefusal(page, "Run", "must be a JSON object");
  await field(page, "Verb").selectOption("set-user");
  await fill(page, { User: "backup", Password: PASSWORD });
  await expect(field(page, "Password")).toHaveAttribute("type", "password");
  await checkAxe(page);
  await confirm(page, "Run");
  expect(await resolve("office")).toBe(address(SHARE_HOST));
  await writeNote(`//${address(SHARE_HOST)}/docs`, `backup%${PASSWORD}`, "written over SMB");
  expect(await sh("n2", `cat ${SHARED}/note`)).toBe("written over SMB");
});

test("policies and generated forms are edited, and a failure is shown", async ({ page }) => {
  await signInAs(page, "administer", "groups/office");
  await press(page, "Edit office", "Add class");
  await fill(page, {
    Priority: "High",
    "Failover period": "1.5h",
    "Failover threshold": "0",
    "class 1": "smb",
  });
  await checkAxe(page);
  await confirm(page, "Save");
  await expect(fact(page, "Failover threshold")).toHaveText("0 in 90min");
  await expect(fact(page, "Anti-affinity")).toHaveText("smb");
  await confirm(page, "Begin maintenance of office", "Begin maintenance");
  await press(page, "End maintenance of office");

  await beginResource(page, "app", "OCF agent");
  await fill(page, { "OCF agent": "heartbeat:Dummy" });
  await press(page, "Load properties", "Optional properties");
  await fill(page, { state: "/run/csv/dummy" });
  await field(page, "Type").selectOption("GenericApplication");
  await field(page, "Start with the group").uncheck();
  await press(page, "Optional properties", "Add env", "Add env");
  await fill(page, {
    command: "/nonexistent",
    env: "A=1",
    env1: "PASSWORD=x",
    env2: "B=2",
    stop_timeout_ms: "2s",
  });
  await confirm(page, "Add");
  await press(
    page,
    "Edit resource app",
    "Restarts and health checks",
    "Placement and checkpoints",
    "Add possible owner",
  );
  await fill(page, { env: "", "Restart threshold": "0", "Retry after": "never" });
  await field(page, "Remove env1").check();
  await checkAxe(page);
  await confirm(page, "Save");
  const { properties, secrets, policy } = await resource("app");
  expect({ ...properties, ...secrets }).toEqual({
    command: "/nonexistent",
    env2: "B=2",
    stop_timeout_ms: "2000",
  });
  expect(policy).toEqual({ ...RESOURCE_DEFAULTS, restart_threshold: 0, retry_after_ms: 0 });
  await expect(row(page, "candidates", /^n2/)).toContainText("n2No");

  await press(page, "Start resource app");
  await expect(row(page, "failures", "n1")).toContainText("/nonexistent");
  await confirm(page, "Stop resource app", "Stop");
  await confirm(page, "Remove resource app", "Remove");
  await csvctl("group", "online", "office");
});

test("the example type is registered and operated through its manifest", async ({ page }) => {
  const manifest = `\ufeff${fs.readFileSync(`${EXAMPLE}.json`, "utf8").replaceAll("\n", "\r\n")}`;
  const choose = (encoding: BufferEncoding): Promise<void> =>
    page.locator("input[type=file]").setInputFiles({
      name: "manifest.json",
      mimeType: "application/json",
      buffer: Buffer.from(manifest, encoding),
    });
  await signInAs(page, "administer", "types");
  await expect(row(page, "types", "FileShare")).toBeVisible();
  await checkAxe(page);
  await press(page, "Register a type");
  await fill(page, { "Type name": "HeartbeatFile", Library: LIBRARY });
  await choose("utf16le");
  await expect(dialog(page).getByRole("alert")).toContainText("UTF-16");
  await choose("utf8");
  await expect(field(page, "Manifest")).toHaveValue(/Touch now/);
  await expectRefusal(page, "Register", 'no property "path"');
  await press(page, "Add property");
  await fill(page, { "property 1": "path" });
  await field(page, "Required").check();
  await checkAxe(page);
  await confirm(page, "Register");
  await expect(row(page, "properties", "path")).toContainText("required");
  await checkAxe(page);

  await go(page, "groups/office");
  await beginResource(page, "pulse", "Heartbeat file (HeartbeatFile)");
  await dialog(page)
    .getByRole("group", { name: "Heartbeat" })
    .getByLabel("File to touch")
    .fill("/run/csv/pulse");
  await confirm(page, "Add");
  await go(page, "resources/pulse");
  await expect(fact(page, "File exists")).toHaveText("Yes");
  await expect(page.getByRole("link", { name: "Manual" })).toHaveAttribute("href", /^https:/);
  await press(page, "Touch now on pulse");
  await expect(fact(page, "Manual touches")).toHaveText("1");
  await confirm(page, "Reset counters on pulse", "Reset counters");
  await expect(fact(page, "Manual touches")).toHaveText("0");
  await press(page, "Run a verb on pulse");
  await fill(page, { "Verb name": "beats" });
  await confirm(page, "Run");
  await expect(page.getByText(/"beats": \d+/)).toBeVisible();
  await checkAccess(page);
});

for (const role of ["read", "operate"] as const) {
  test(`the role ${role} gets only its own actions`, async ({ page }) => {
    await signInAs(page, role, "resources/pulse");
    await expect(fact(page, "Manual touches")).toHaveText("0");
    await expectDisabled(
      page,
      "Reset counters on pulse",
      "Run a verb on pulse",
      "Edit resource pulse",
      "Remove resource pulse",
    );
    for (const control of [{ verb: "reset" }, { verb: "beats" }, { verb: "touch", arguments: { more: 1 } }])
      expect(await controlStatus(page, control)).toBe(403);
    for (const object of ["groups/office", "resources/pulse", "types/HeartbeatFile"])
      await expectForbidden(page, `PUT /v1/${object}`, `DELETE /v1/${object}`);
    if (role === "operate") {
      await press(page, "Touch now on pulse");
      await expect(fact(page, "Manual touches")).toHaveText("1");
      await confirm(page, "Stop resource pulse", "Stop");
      await expect(fact(page, "State")).toHaveText(/^offline/);
    } else {
      await expectDisabled(page, "Touch now on pulse", "Stop resource pulse");
      expect(await controlStatus(page, { verb: "touch" })).toBe(403);
      for (const verb of ["start", "stop"])
        await expectForbidden(page, `POST /v1/groups/office/${verb}`, `POST /v1/resources/pulse/${verb}`);
      await expectForbidden(page, "POST /v1/groups/office/move");
    }
    await go(page, "groups/office");
    await expectDisabled(
      page,
      "Edit office",
      "Begin maintenance of office",
      "Remove office",
      "Add a resource to office",
    );
    if (role === "read") await expectDisabled(page, "Stop office", "Move office");
    await go(page, "groups");
    await expectDisabled(page, "Create a group");
    await go(page, "types");
    await expectDisabled(
      page,
      "Register a type",
      "Edit HeartbeatFile",
      "Unregister HeartbeatFile",
      "Set manifest of FileShare",
    );
  });
}

test("the resources, the group and the type are removed", async ({ page }) => {
  await signInAs(page, "administer", "groups/office");
  await confirm(page, "Stop office", "Stop");
  await press(page, "Remove resource office-name");
  await expectRefusal(page, "Remove", "office-share depends on");
  await checkAxe(page);
  await confirm(page, "Cancel");
  for (const name of ["pulse", "office-share", "office-name", "office-ip"])
    await confirm(page, `Remove resource ${name}`, "Remove");
  await confirm(page, "Remove office", "Remove");
  await expect(heading(page)).toHaveText("Groups");
  await go(page, "types");
  await confirm(page, "Unregister HeartbeatFile", "Unregister");
  await expect(row(page, "types", "HeartbeatFile")).toHaveCount(0);
  await sh("n1", `rm -r ${SHARED}`);
});
