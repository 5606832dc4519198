// An administrator's day, against a lab. Each scene begins where the one before has ended.
import { expect, type Page } from "@playwright/test";
import { button, checkAccess, checkAxe, dialog, go, heading, orders, row, test, timed } from "./browser";
import { addUsers, csvctl, lab, PASSWORD, sh } from "./lab";
import { expectDisabled, expectForbidden, serve } from "./session";

let served: { url: string; token: string };

test.beforeAll(async () => {
  await Promise.all(["n1", "n2", "n3"].map(addUsers));
  served = await serve();
  // With the address on the coordinator, one crash takes both away.
  await csvctl("api", "POST", "/v1/groups/console/move", '{"to":"n2"}');
  await expect
    .poll(async () => JSON.parse(await csvctl("api", "GET", "/v1/groups/console")))
    .toMatchObject({ node: "n2", state: "online" });
});

test.beforeEach(async ({ page }) => {
  await expect(() => page.goto(served.url)).toPass();
});

async function submit(page: Page, user: string, password: string) {
  await page.getByLabel("User name").fill(user);
  await page.getByLabel("Password").fill(password);
  await page.keyboard.press("Enter");
}

async function signIn(page: Page, user: string, to = "") {
  await go(page, to);
  await submit(page, user, PASSWORD);
  await expect(page.getByRole("banner")).toContainText(user);
}

/** The guest's counter goes on, in its first boot. */
async function expectCounting(page: Page) {
  const lines = page.getByRole("group", { name: "Serial line of web1" }).getByRole("list");
  await expect(lines).toContainText(/tick \d+ 1 /);
  await expect(lines).not.toHaveText((await lines.textContent())!);
}

test("a wrong password is refused, and a session ends", async ({ page }) => {
  await submit(page, "alice", "wrong");
  await expect(page.getByRole("alert").filter({ hasText: "password is wrong" })).toBeVisible();
  await checkAccess(page);
  await signIn(page, "alice");
  await page.evaluate(() => fetch("v1/session", { method: "DELETE" }));
  await expect(page.getByRole("alert").filter({ hasText: "session has ended" })).toBeVisible();
  await signIn(page, "alice");
  await button(page, "Sign out").click();
  await expect(button(page, "Sign in")).toBeVisible();
});

test("a malformed token is refused as a token", async ({ page }) => {
  await button(page, "Use a token").click();
  for (const token of ["nonsense", "two wörds"]) {
    await page.getByLabel("Token").fill(token);
    await Promise.all([page.waitForResponse("**/auth/token"), page.keyboard.press("Enter")]);
    await expect(page.getByRole("alert")).toContainText(/The token.* is not valid.*Paste the whole token/);
  }
});

test("a link with a token signs in, and the token leaves the address", async ({ page }) => {
  await page.goto("about:blank");
  await page.goto(`${served.url}/#token=${served.token}`);
  await expect(heading(page)).toHaveText("Overview");
  expect(page.url()).not.toContain("token");
});

test("n3 is redirected and says why, and a failed path shows", async ({ page }) => {
  await signIn(page, "alice");
  await expect(row(page, "volumes", "Volume1")).toContainText(/n3 \w+-redirected it has no path to the LUN/);
  await expect(page.getByRole("region", { name: "Alerts" })).toContainText("n3");
  await checkAccess(page);
  await page.getByRole("link", { name: "Volume1", exact: true }).click();
  await expect(row(page, "nodes", /^n1/)).toContainText("Directly to the LUN");
  await lab("fail-path", "n1");
  await timed("a failed path shows after", () =>
    page.waitForFunction(() => /n1\w+-redirected/.test(document.querySelector("table")!.textContent!), null, {
      polling: 50,
    }),
  );
  await expect(row(page, "nodes", /^n1/)).toContainText("has failed");
  await lab("heal-path", "n1");
  await expect(row(page, "nodes", /^n1/)).toContainText("Directly to the LUN");
});

test("a guest has a screen and a serial line, and the keyboard gets out of both", async ({ page }) => {
  await signIn(page, "alice", "vms/web1");
  await button(page, "Serial line").click();
  await expectCounting(page);
  // The echo scrolls away, on a slow machine perhaps before it is seen.
  await expect(async () => {
    await page.getByLabel("Terminal input").press("Q");
    await expect(page.getByRole("group", { name: "Serial line" }).getByRole("list")).toContainText("Q", {
      timeout: 10_000,
    });
  }).toPass();
  await checkAccess(page);
  await page.keyboard.press("Shift+F2");
  await page.keyboard.press("Enter");
  await button(page, "Type into the guest").click();
  const hasLitPixels = (canvas: HTMLCanvasElement) =>
    canvas
      .getContext("2d")!
      .getImageData(0, 0, canvas.width, canvas.height)
      .data.some((value, index) => index % 4 < 3 && value > 0);
  await expect.poll(() => page.getByRole("application").locator("canvas").evaluate(hasLitPixels)).toBe(true);
  await page.keyboard.press("Shift+F2");
  await expect(button(page, "Screen")).toBeFocused();
  await checkAccess(page);
});

test("a second user of a serial line is refused, and gets it when the first has left", async ({ page }) => {
  await signIn(page, "alice", "vms/web1");
  await button(page, "Serial line").click();
  await expectCounting(page);
  const second = await page.context().newPage();
  const written: string[] = [];
  second.on("request", (request) => request.url().endsWith("/write") && written.push(request.url()));
  await second.goto(`${served.url}/#/vms/web1`);
  await button(second, "Serial line").click();
  await second.getByLabel("Terminal input").press("Z");
  await expect(second.getByRole("alert")).toContainText("in use by another user");
  await expect(second.getByLabel("Terminal input")).toHaveCount(0);
  await button(page, "Serial line").click();
  await button(second, "Retry").click();
  await expectCounting(second);
  expect(written).toEqual([]);
  await button(second, "Serial line").click();
});

test("a reader is refused, and the audit trail has it", async ({ page }) => {
  await signIn(page, "rita", "nodes");
  await expectDisabled(page, "Pause n1");
  await expectForbidden(page, "PUT /v1/nodes/n1");
  await checkAccess(page);
  await expect(row(page, "nodes", /^n1/).getByText("up", { exact: true })).toBeVisible();
  await go(page, "events");
  await page.getByLabel("Source").selectOption("The audit trail");
  await expect(row(page, "events", "PUT /v1/nodes/n1")).toContainText(/rita from .*403/);
});

test("a drain shows its plan, and the guest moves while it runs", async ({ page }) => {
  await signIn(page, "alice", "nodes");
  await button(page, "Drain n1").click();
  await expect(row(page, "moves", "web1")).toContainText(/n2.*live migration/);
  await checkAccess(page);
  const guest = await page.context().newPage();
  await guest.goto(`${served.url}/#/vms/web1`);
  await button(guest, "Serial line").click();
  await expectCounting(guest);
  await button(page, "Drain").click();
  await expect(guest.getByRole("definition").nth(1)).toHaveText("n2", { timeout: 240_000 });
  await expectCounting(guest);
  await expect(row(page, "nodes", /^n1/)).toContainText("paused");
  await button(page, "Resume n1").click();
  await expect(button(page, "Pause n1")).toBeVisible();
});

test("a volume is made by steps", async ({ page }) => {
  await signIn(page, "alice", "new-volume");
  await page.getByRole("radio", { disabled: false }).check();
  await checkAccess(page);
  await button(page, "Next").click();
  await page.getByLabel("Name").fill("Volume1");
  await expect(page.getByRole("alert").filter({ hasText: "already" })).toBeVisible();
  await page.getByLabel("Name").fill("Volume2");
  await button(page, "Next").click();
  await button(page, "Format and add").click();
  await expect(row(page, "volumes", "Volume2")).toContainText("3 of 3 direct");
  await csvctl("volume", "wait", "Volume2");
  await sh("n1", "mountpoint /ClusterStorage/Volume2 && echo hello >/ClusterStorage/Volume2/file");
  await checkAccess(page);
});

test("a volume is redirected and moved", async ({ page }) => {
  await signIn(page, "alice", "volumes/Volume2");
  for (const [mode, way] of Object.entries({ redirected: "fs-redirected", usual: "Directly to the LUN" })) {
    await button(page, "Set mode of Volume2").click();
    await expect(page.getByLabel("I/O mode")).toHaveValue(mode === "usual" ? "redirected" : "usual");
    await page.getByLabel("I/O mode").selectOption(mode);
    await button(page, "Set mode").click();
    await expect(row(page, "nodes", /^n2/)).toContainText(way);
  }
  const coordinator = page.getByRole("definition").nth(1);
  const to = (await coordinator.textContent()) === "n3" ? "n1" : "n3";
  await button(page, "Move Volume2").click();
  await page.getByLabel("To node").selectOption(to);
  await button(page, "Move").click();
  await expect(coordinator).toHaveText(to);
});

test("a volume is taken offline, checked, removed, and added again with its data", async ({ page }) => {
  await signIn(page, "alice", "volumes/Volume2");
  await expect(button(page, "Remove Volume2")).toBeDisabled();
  await button(page, "Take offline Volume2").click();
  await button(page, "Take offline").click();
  await expect(orders(page)).toContainText("Take offline Volume2: done");
  await page.getByRole("tab", { name: "Maintenance" }).click();
  await button(page, "Check Volume2").click();
  await expect(row(page, "results", "Check Volume2").getByText("clean", { exact: true })).toBeVisible();
  await button(page, "Remove Volume2").click();
  await button(page, "Remove").click();
  await button(page, "Add an existing LUN as a volume").click();
  await page.getByLabel("Volume name").fill("Missing");
  await button(page, "Add").click();
  await expect(dialog(page).getByRole("alert")).toContainText("Missing");
  await checkAxe(page);
  await page.getByLabel("Volume name").fill("Volume2");
  await button(page, "Add").click();
  await expect(row(page, "volumes", "Volume2")).toContainText("3 of 3 direct");
  await csvctl("volume", "wait", "Volume2");
  await sh("n1", "grep hello /ClusterStorage/Volume2/file");
});

test("validation, history, groups and the token for a new node", async ({ page }) => {
  await signIn(page, "alice", "validation");
  await button(page, "Validate now").click();
  await expect(page.getByText(/passed: \d+/)).toBeVisible();
  await checkAccess(page);
  for (const [to, title] of Object.entries({
    groups: "Groups",
    "groups/web1": "Group web1",
    vms: "Virtual machines",
    "join-node": "Join a node",
  })) {
    await go(page, to);
    await expect(heading(page)).toHaveText(title);
    await checkAccess(page);
  }
  await button(page, "Next").click();
  await button(page, "Create a token").click();
  await expect(page.getByLabel("Command")).toHaveValue(/^csvctl cluster join \S{20}/);
  await go(page, "volumes/Volume1");
  await expect(page.getByText(/Used: .*iB/)).toBeVisible();
  await checkAccess(page);
});

test("the node that serves and coordinates crashes, and the events tell the story", async ({ page }) => {
  await signIn(page, "alice", "events");
  await expect(page.getByRole("banner")).toContainText("served by n2");
  await lab("crash", "n2");
  await timed("another node serves the open page after", () => page.getByText(/served by n[13]/).waitFor());
  await go(page, "vms");
  await expect(row(page, "virtual machines", "web1")).toContainText(/runningn[13]/);
  await go(page, "nodes");
  await expect(row(page, "nodes", /^n2/)).toContainText("down");
  await expect(row(page, "nodes", /^n2/)).not.toContainText(/\d ms/);
  await go(page, "events");
  await page.getByLabel("Severity").selectOption("Warnings and errors");
  await page.getByLabel("Containing").fill("n2");
  await expect(row(page, "events", "(1004)")).toContainText("A node failed or is unreachable");
  await expect(row(page, "events", /fenced from .*Volume1/)).toBeVisible();
  await checkAccess(page);
  await lab("restart", "n2");
  await addUsers("n2");
});

test("a guest is stopped and started", async ({ page }) => {
  await signIn(page, "alice", "vms");
  const cutPower = async () => {
    await button(page, "Stop web1").click();
    await page.getByLabel("How").selectOption("kill");
    await button(page, "Stop").click();
    await expect(row(page, "virtual machines", "web1")).toContainText("web1stopped");
  };
  await cutPower();
  await button(page, "Start web1").click();
  await expect(row(page, "virtual machines", "web1")).toContainText("web1running");
  await cutPower();
});
