// What a lab cannot show, or not at a certain moment. The API's answers are made up, so these need no lab.
import { expect, type Locator, type Page } from "@playwright/test";
import type { Snapshot, Task } from "../src/api/types";
import { button, checkAccess, checkAxe, go, heading, orders, row, tab, test, timed } from "./browser";
import { confirm } from "./forms";
import { many, node, open, sentTo, vm, volume } from "./simulation";

async function pressByKeyboard(page: Page, target: Locator) {
  while (!(await target.evaluate((element) => element === document.activeElement)))
    await page.keyboard.press("Tab");
  await page.keyboard.press("Enter");
}

test("64 nodes and 1,000 machines", async ({ page }) => {
  await open(page, "");
  await expect(page.getByText("The cluster is healthy")).toBeVisible();
  await expect(row(page, "volumes", "Volume1")).toContainText("64 of 64 direct");
  await timed("1,000 machines are listed after", () =>
    go(page, "vms").then(() => page.getByText("vm25").waitFor()),
  );
  await expect(page.getByRole("row")).toHaveCount(26);
  await button(page, "Go to next page").click();
  await expect(page.getByText("vm26")).toBeVisible();
  await timed("one of them is found after", () =>
    page
      .getByLabel("Filter")
      .fill("vm987")
      .then(() => page.getByText("vm987").waitFor()),
  );
});

test("VMs are sorted, and a selection is limited to those that match the filter", async ({ page }) => {
  const answers = await open(page, "vms");
  answers["vm-batches"] = { changed: true };
  await button(page, "Name").click();
  await button(page, "Name").click();
  await expect(page.getByRole("row").nth(1)).toContainText("vm1000");
  await page.getByLabel("Select vm1000").check();
  await page.getByLabel("Filter").fill("vm98");
  await page.getByLabel("Select all 11").check();
  await page.getByLabel("Filter").fill("vm987");
  await button(page, "Snapshot 1 VM").click();
  expect(await sentTo(page, () => confirm(page, "Snapshot"))).toEqual([
    "POST vm-batches",
    { action: "snapshot", vms: ["vm987"] },
  ]);
});

test("a migration is ordered by keyboard, followed, cancelled, and lost with its node", async ({ page }) => {
  const answers = await open(page, "vms/vm1");
  const task: Task = {
    id: "t",
    title: "",
    user: "alice",
    begun_unix_ms: 1,
    state: "running",
    progress: "sending",
    percent: 40,
    can_cancel: true,
  };
  Object.assign(answers, {
    "vms/vm1": vm(1),
    "vms/vm1/move": { changed: true, task },
    "tasks/t": task,
    "tasks/t/cancel": task,
  });
  await expect(heading(page)).toBeFocused();
  await pressByKeyboard(page, button(page, "Move vm1"));
  await checkAccess(page);
  await pressByKeyboard(page, button(page, "Move"));
  await expect(button(page, "Move vm1")).toBeFocused();
  await expect(orders(page)).toContainText("40%");
  task.percent = 70;
  await expect(orders(page)).toContainText("70%");
  await Promise.all([
    page.waitForRequest("**/tasks/t/cancel"),
    pressByKeyboard(page, button(page, "Cancel")),
  ]);
  delete answers["tasks/t"];
  await expect(orders(page)).toContainText("Move vm1: unknown");
});

test("a node joins", async ({ page }) => {
  // The page must know the old nodes before the new one comes.
  const [answers] = await Promise.all([open(page, "join-node"), page.waitForResponse("**/v1/nodes")]);
  answers["join-tokens"] = { join_token: "token" };
  for (const name of ["Next", "Create a token", "Next"]) await button(page, name).click();
  await expect(page.getByText("Waiting for the new node")).toBeVisible();
  answers.nodes = many(65, node);
  await expect(page.getByText("n65 is in the cluster")).toBeVisible();
});

test("a lost majority and a silent node are told, and what was known stays", async ({ page }) => {
  const answers = await open(page, "");
  await expect(row(page, "volumes", "Volume1")).toBeVisible();
  answers.cluster = { ...answers.cluster, stale_since_unix_ms: 1 };
  await expect(page.getByText("n1 has no quorum")).toBeVisible();
  await page.route("**/v1/cluster", () => {});
  await expect(page.getByText("The node does not respond")).toBeVisible();
  await expect(page.getByText("The cluster is healthy")).toBeHidden();
  await expect(page.getByText("1000 of 1000")).toBeVisible();
});

/** Performs an action, and returns the method, path and body of the change that it requests. */
async function sent(page: Page, action: () => Promise<void>): Promise<unknown[]> {
  const [request] = await Promise.all([page.waitForRequest((of) => of.method() !== "GET"), action()]);
  return [request.method(), new URL(request.url()).pathname, request.postDataJSON()];
}

test("a drain that loses its reply, its connection and its task still reports its failure", async ({
  page,
}) => {
  const answers = await open(page, "nodes");
  const awaits = { "node-drained": { node: "n1", vms: ["vm1"] } };
  const task = { id: "lost", state: "running", awaits, notes: ["first note"] };
  Object.assign(answers, {
    "nodes/n1/drain-plan": [],
    "nodes/n1": { changed: true, task, notes: ["note of the change"] },
    "tasks/resumed": { id: "resumed", state: "failed", problem: { detail: "vm1 was restarted", next: "" } },
  });
  const resumed: unknown[] = [];
  await page.route("**/v1/tasks", (route) => {
    if (route.request().method() === "GET") return route.fallback();
    resumed.push(route.request().postDataJSON());
    return route.fulfill({ json: { task: { ...task, id: "resumed", notes: ["second note"] } } });
  });
  for (const at of ["nodes/n1", "tasks/lost"])
    await page.route(`**/v1/${at}`, (route) => route.abort(), { times: 1 });
  await button(page, "Drain n1").click();
  await confirm(page, "Drain");
  await expect(orders(page)).toContainText(
    /Drain n1: failed.*vm1 was restarted.*of the change.*first.*second/,
  );
  expect(resumed).toEqual([awaits]);
});

test("a new disk is added only after its image was created", async ({ page }) => {
  const answers = await open(page, "none");
  const task = { id: "image", state: "running" };
  const properties: Record<string, string> = { disk: "/ClusterStorage/Volume1/vm1.img" };
  Object.assign(answers, {
    "vms/vm1": { ...vm(1), state: "stopped" },
    "resources/vm1": { properties },
    "vms/vm1/disks": [],
    "vms/vm1/nics": [],
    disks: [],
    "volumes/Volume1/disks/vm1-disk1.img": { changed: true, task },
    "tasks/image": task,
  });
  await go(page, "vms/vm1");
  await button(page, "Add disk to vm1").click();
  await Promise.all([page.waitForRequest("**/v1/tasks/image"), button(page, "Add disk").click()]);
  expect(await sent(page, async () => void (task.state = "done"))).toEqual([
    "POST",
    "/v1/vms/vm1/disks",
    { path: "/ClusterStorage/Volume1/vm1-disk1.img" },
  ]);
});

test("an interface keeps its VLAN tag and model when its bridge changes", async ({ page }) => {
  const answers = await open(page, "none");
  Object.assign(answers, {
    "vms/vm1": { ...vm(1), state: "stopped" },
    "resources/vm1": { properties: { nic: "tap,bridge=br0,vlan=7,model=e1000" } },
    "vms/vm1/nics": [{ name: "nic", bridge: "br0", vlan: 7, model: "e1000" }],
  });
  await go(page, "vms/vm1");
  await button(page, "Change nic").click();
  await page.getByLabel("Bridge name").fill("br1");
  expect(await sentTo(page, () => confirm(page, "Change"))).toEqual([
    "PUT vms/vm1?exists=true",
    { properties: { nic: "tap,bridge=br1,vlan=7,model=e1000" } },
  ]);
});

test("a libvirt guest gets a VLAN tag, and its volume is evacuated", async ({ page }) => {
  const answers = await open(page, "none");
  Object.assign(answers, {
    "vms/vm1": { ...vm(1), state: "stopped", kind: "LibvirtDomain" },
    "resources/vm1": { properties: {} },
    "vms/vm1/nics": [{ name: "nic", bridge: "br0", model: "pcnet" }],
    "vms/vm1/nics/nic": { changed: true },
    "volumes/Volume1": volume(1),
    "volumes/Volume1/evacuate": { changed: true },
  });
  await go(page, "vms/vm1");
  await button(page, "Change nic").click();
  await page.getByLabel("VLAN tag").fill("7");
  expect(await sentTo(page, () => confirm(page, "Change"))).toEqual(["PUT vms/vm1/nics/nic", { vlan: 7 }]);

  await go(page, "volumes/Volume1");
  await tab(page, "Maintenance").click();
  await button(page, "Evacuate Volume1").press("Enter");
  await page.getByLabel("Destination").selectOption("Volume2");
  await page.getByLabel("Rate limit").fill("50");
  expect(await sentTo(page, () => confirm(page, "Evacuate"))).toEqual([
    "POST volumes/Volume1/evacuate",
    { to: "Volume2", mibps: 50 },
  ]);
});

test("an upload that fails after its page was left is reported", async ({ page }) => {
  const answers = await open(page, "none");
  Object.assign(answers, {
    "volumes/Volume1": volume(1),
    "volumes/Volume1/files": { entries: [], unknown_nodes: [] },
  });
  let refuse = (): void => {};
  const isLeft = new Promise<void>((resolve) => (refuse = resolve));
  await page.route("**/v1/volumes/Volume1/uploads", async (route) => {
    if (route.request().method() === "GET") return route.fulfill({ json: [] });
    await isLeft;
    await route.fulfill({ status: 409, json: { detail: "a.iso does not fit on the volume", next: "" } });
  });
  await go(page, "volumes/Volume1");
  await tab(page, "Files").click();
  await page
    .locator("input[type=file]")
    .setInputFiles({ name: "a.iso", mimeType: "application/octet-stream", buffer: Buffer.from("data") });
  await expect(page.getByText("a.iso: sending")).toBeVisible();
  await go(page, "nodes");
  await expect(heading(page)).toHaveText("Nodes");
  refuse();
  await expect(orders(page)).toContainText(/Upload a\.iso to Volume1: failed.*does not fit/);
});

test("quarantine, eviction and balancing", async ({ page }) => {
  const answers = await open(page, "none");
  Object.assign(answers, {
    nodes: [node(1), { ...node(2), state: "quarantined" }],
    "nodes/n2": { changed: true },
    "nodes/n2/quarantine": { changed: true },
    balance: { moves: [{ group: "vm1", from: "n1", to: "n3", why: "n1 is busy" }], kept: [] },
  });
  await go(page, "nodes");
  await expect(button(page, "Evict n1")).toBeDisabled();
  expect(await sent(page, () => button(page, "Clear quarantine of n2").click())).toEqual([
    "DELETE",
    "/v1/nodes/n2/quarantine",
    null,
  ]);
  await button(page, "Evict n2").click();
  await checkAxe(page);
  expect(await sent(page, () => confirm(page, "Evict"))).toEqual(["DELETE", "/v1/nodes/n2", null]);
  await button(page, "Balance the nodes").click();
  await expect(row(page, "moves", "vm1")).toContainText("n1 is busy");
  await checkAxe(page);
  expect(await sent(page, () => confirm(page, "Balance"))).toEqual(["POST", "/v1/balance", null]);
});

test("a witness host gets a token, and a witness disk is named with its node", async ({ page }) => {
  const answers = await open(page, "none");
  Object.assign(answers, {
    status: answers.cluster,
    luns: [{ node: "n2", device: "/dev/sdw", size_bytes: 2 ** 28, about: "" }],
    "quorum/witness-node": { join_token: "token" },
    "quorum/disk-witness": { changed: true },
  });
  await go(page, "cluster/quorum");
  await button(page, "Use a host as witness").click();
  await page.getByLabel("IP address").fill("192.0.2.9");
  await checkAxe(page);
  await confirm(page, "Use a host");
  await expect(page.getByLabel("Command for the witness")).toHaveValue("csvctl cluster join token");
  await button(page, "Use a disk as witness").click();
  await page.getByRole("radio").check();
  await checkAxe(page);
  expect(await sent(page, () => confirm(page, "Use a disk"))).toContainEqual({
    device: "/dev/sdw",
    lun_node: "n2",
    name: "witness",
    force: false,
  });
});

const snapshot = (name: string, on: string, rest: Partial<Snapshot> = {}): Snapshot => ({
  id: name,
  name,
  created_unix_ms: 1,
  paths: ["data"],
  volume: on,
  volumes: [on],
  directory: `/ClusterStorage/${on}/.snapshots/${name}`,
  files: 1,
  size_bytes: 1024,
  pause_us: 1,
  held: false,
  received: false,
  ...rest,
});

async function openSnapshots(page: Page) {
  const answers = await open(page, "none");
  const both = { volumes: ["Volume1", "Volume2"], own_bytes: 2048 };
  const snapshots = [
    snapshot("old", "Volume1", { held: true }),
    snapshot("both", "Volume1", both),
    snapshot("both", "Volume2", both),
    snapshot("old", "Volume2", { received: true }),
    snapshot("vm1@a", "Volume1", {
      paths: ["vm1.img"],
      vm: { name: "vm1", kind: "VirtualMachine", properties: {}, quiesced: true },
      current_vm: "vm1",
    }),
  ];
  Object.assign(answers, {
    volumes: many(4, volume),
    snapshots: {
      snapshots,
      capable_volumes: ["Volume1", "Volume2"],
      unavailable_volumes: { Volume3: "it is not online" },
    },
    "snapshots/both/diff": [
      { path: "data/a", change: "modified", size_bytes: 9, ranges: [{ length_bytes: 4 }] },
    ],
    "volumes/Volume1": volume(1),
    "volumes/Volume1/files": {
      entries: [{ name: "a.img", kind: "file", size_bytes: 1, allocated_bytes: 1, used_by: [], open_by: [] }],
      unknown_nodes: [],
    },
  });
  await page.route("**/v1/**", (route) =>
    route.request().method() === "GET" ? route.fallback() : route.fulfill({ json: { changed: true } }),
  );
  return answers;
}

test("a snapshot is one row, and its actions select the right parts", async ({ page }) => {
  const answers = await openSnapshots(page);
  await go(page, "snapshots");
  await expect(page.getByText("Volume4 cannot have snapshots")).toBeVisible();
  await expect(page.getByText("The snapshots on Volume3 cannot be listed")).toBeVisible();
  await button(page, "Measure own space").click();
  await expect(row(page, "snapshots", /^both/)).toContainText(/Volume1, Volume2.*2 KiB4 KiB/);
  await expect(button(page, "Delete old")).toBeDisabled();
  await checkAccess(page);

  await button(page, "Compare both").click();
  await expect(page.getByLabel("Changes since")).toHaveValue("old");
  await expect(row(page, "changed files", "data/a")).toContainText("modified9 B4 B");
  await page.keyboard.press("Escape");
  await button(page, "Restore both").click();
  await button(page, "Add path").click();
  await expect(button(page, "Restore")).toBeDisabled();
  await button(page, "Remove path 1").click();
  expect(await sentTo(page, () => confirm(page, "Restore"))).toEqual([
    "POST snapshots/both/restore",
    { paths: [] },
  ]);
  await button(page, "Restore vm1@a").click();
  expect(await sentTo(page, () => confirm(page, "Restore"))).toEqual([
    "POST vms/vm1/restore",
    { snapshot: "vm1@a" },
  ]);
  await button(page, "Delete old on Volume2").click();
  expect(await sentTo(page, () => confirm(page, "Delete"))).toEqual([
    "DELETE snapshots/old?volume=Volume2",
    null,
  ]);
  expect(await sentTo(page, () => button(page, "Release old").press("Enter"))).toEqual([
    "PUT snapshots/old/hold?volume=Volume1",
    { held: false },
  ]);

  await button(page, "Create a snapshot").click();
  await page.getByRole("textbox", { name: "Name" }).fill("new");
  await button(page, "Browse for Path 1").click();
  await checkAxe(page);
  await button(page, "Select this directory Volume1/").click();
  expect(await sentTo(page, () => confirm(page, "Create"))).toEqual([
    "POST snapshots",
    { name: "new", paths: ["/ClusterStorage/Volume1"] },
  ]);

  answers.session = { user: "bob", role: "read" };
  await page.reload();
  for (const name of [
    "Create a snapshot",
    "Restore both",
    "Compare both",
    "Hold both",
    "Delete both",
    "Clone vm1@a",
  ])
    await expect(button(page, name)).toHaveAccessibleDescription(/needs the role administer/);
});

test("an alert leads to its schedule, and files and VMs are cloned", async ({ page }) => {
  const answers = await openSnapshots(page);
  const spec = { vm: "vm1", every_s: 5400, keep: 3, replicate_to: "far:Volume1" };
  const alert = {
    kind: "replication-lagging",
    subject: "often",
    severity: "warning",
    text: "it lags",
    next: "",
  };
  Object.assign(answers, {
    cluster: { ...answers.cluster, alerts: [alert] },
    "snapshot-schedules": [{ name: "often", spec, last_unix_ms: 1, replication_error: "ssh has failed" }],
    "vms/vm1": { ...vm(1), state: "stopped" },
  });
  await go(page, "");
  await page.getByRole("link", { name: "Show often" }).click();
  await expect(row(page, "schedules", "often")).toContainText(
    /far:Volume1 has no snapshot yet.*ssh has failed/,
  );
  await button(page, "Edit often").click();
  await checkAxe(page);
  await page.getByLabel("Snapshots to keep").fill("4");
  expect(await sentTo(page, () => confirm(page, "Save"))).toEqual([
    "PATCH snapshot-schedules/often?exists=true",
    { keep: 4 },
  ]);

  await go(page, "vms/vm1");
  await button(page, "Create snapshot of vm1").click();
  expect(await sentTo(page, () => confirm(page, "Create snapshot"))).toEqual([
    "POST vms/vm1/snapshots",
    { freeze: true },
  ]);
  await button(page, "Clone vm1").click();
  await page.getByLabel("Name of the new VM").fill("copy");
  expect(await sentTo(page, () => confirm(page, "Clone"))).toEqual(["POST vms/vm1/clone", { name: "copy" }]);

  await go(page, "volumes/Volume1");
  await tab(page, "Files").click();
  await button(page, "Clone a.img").press("Enter");
  expect(await sentTo(page, () => confirm(page, "Clone"))).toEqual([
    "POST clones",
    { source: "/ClusterStorage/Volume1/a.img", target: "/ClusterStorage/Volume1/a-clone.img" },
  ]);
});

test("a VM without a copy is listed first, backed up, and restored under another name", async ({ page }) => {
  const answers = await open(page, "none");
  const backup = {
    name: "b1",
    vm: "vm1",
    current_vm: "vm1",
    vm_id: "1",
    created_unix_ms: 1,
    stored_bytes: 1,
  };
  Object.assign(answers, {
    protection: [
      { vm: "vm1", schedules: ["night"], backup_unix_ms: 1 },
      { vm: "vm2", schedules: [] },
    ],
    "backup-directories": ["/mnt/b"],
    backups: [backup, { ...backup, name: "b2", damage: "its checksum is wrong" }],
    "vms/vm2/backups": { changed: true },
    "vms/vm1/recover": { changed: true },
  });
  await go(page, "snapshots/protection");
  await expect(page.getByRole("row").nth(1)).toContainText(/vm2.*none.*none.*none/);
  await button(page, "Back up vm2").click();
  await expect(page.getByLabel("Directory", { exact: true })).toHaveValue("/mnt/b");
  expect(await sentTo(page, () => confirm(page, "Back up"))).toEqual([
    "POST vms/vm2/backups",
    { directory: "/mnt/b" },
  ]);
  await go(page, "snapshots/backups");
  await expect(button(page, "Restore vm1 from b2")).toBeDisabled();
  await button(page, "Restore vm1 from b1").click();
  await page.getByLabel("New name").fill("copy");
  expect(await sentTo(page, () => confirm(page, "Restore"))).toEqual([
    "POST vms/vm1/recover",
    { directory: "/mnt/b", backup: "b1", name: "copy" },
  ]);
});
