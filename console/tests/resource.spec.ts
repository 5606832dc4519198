// The sections of a load balancer and of a name in a domain. The API is mocked, so these need no lab.
import { expect, type Page, type Route } from "@playwright/test";
import type { Resource, Role, Schemas } from "../src/api/types";
import { RESOURCE_DEFAULTS } from "../src/forms/policy";
import type { Membership } from "../src/groups/membership";
import { button, checkAxe, dialog, go, orders, row, test } from "./browser";
import { confirm, expectRefusal } from "./forms";

const PASSWORD = "never-shown-7";
const JOINED: Membership = {
  name: "files.ad.test.",
  domain: "ad.test",
  joined: true,
  workgroup: "AD",
  warnings: [],
};
const LEFT: Membership = { ...JOINED, joined: false, workgroup: null, warnings: ["files has not joined"] };

const resource = (name: string, kind: string, properties = {}): Resource => ({
  name,
  kind,
  properties,
  group: "office",
  state: "online",
  reason: "",
  depends: "",
  secrets: {},
  node: "n1",
  since_unix_ms: 1,
  online: true,
  needs: [],
  possible: [],
  policy: RESOURCE_DEFAULTS,
  checkpoints: [],
});

/** The test may change the replies that it gets back. */
async function mock(
  page: Page,
  role: Role,
  control: (route: Route) => unknown,
): Promise<Record<string, object>> {
  const replies: Record<string, object> = {
    session: { user: "alice", role },
    cluster: { name: "mocked", node: "n1" },
    events: [],
    tasks: [],
    balancers: [],
    resources: [],
    "resources/web": resource("web", "LoadBalancer"),
    "resources/files": resource("files", "NetworkName", { domain: "ad.test" }),
  };
  for (const name of ["LoadBalancer", "NetworkName"])
    replies[`types/${name}`] = { name, help: "", properties: [], verbs: [] };
  await page.route("**/*", (route) => {
    const path = new URL(route.request().url()).pathname;
    if (!path.startsWith("/v1/")) return route.fulfill({ path: `../target/console${path}` });
    if (path === "/v1/resources/files/control") return control(route);
    const json = replies[path.slice("/v1/".length)];
    return route.fulfill(json ? { json } : { status: 404, json: { detail: "not mocked", next: "" } });
  });
  return replies;
}

const open = (page: Page, name: string) => page.goto(`https://console.test/index.html#/resources/${name}`);
const joined = (page: Page) => page.locator('dt:text-is("Joined") + dd');

test("a reader sees back ends, but no domain membership", async ({ page }) => {
  let calls = 0;
  const replies = await mock(page, "read", () => calls++);
  const backends: Schemas["BalancerBackend"][] = [
    { address: "192.0.2.1:80", node: "n1", state: "up", check: "passed", connections: 3, total: 12345 },
    { address: "192.0.2.2:80", node: null, state: "down", check: "refused", connections: 0, total: 0 },
  ];
  replies.balancers = [
    { name: "other", backends: [] },
    { name: "web", backends },
  ];
  await open(page, "web");
  const cells = (address: string) => row(page, "back ends", address).locator("td");
  await expect(cells("192.0.2.1")).toHaveText(["192.0.2.1:80", "n1", "up", "passed", "3", "12,345"]);
  await expect(cells("192.0.2.2")).toHaveText(["192.0.2.2:80", "–", "down", "refused", "0", "0"]);
  await checkAxe(page);
  replies.balancers = [{ name: "web", backends: [], error: "it is offline" }];
  await expect(page.getByText("back ends are unknown: it is offline")).toBeVisible();

  await go(page, "resources/files");
  await expect(page.getByRole("heading", { name: "Active Directory" })).toBeVisible();
  await expect(button(page, "Join the domain of files")).toHaveCount(0);
  expect(calls).toBe(0);
});

test("a name joins and leaves its domain, and the password is not kept", async ({ page }) => {
  const sent: object[] = [];
  const urls: string[] = [];
  let output = LEFT;
  page.on("request", (request) => urls.push(request.url()));
  await mock(page, "administer", (route) => {
    const body = route.request().postDataJSON();
    if (body.arguments?.password === "wrong")
      return route.fulfill({ status: 409, json: { detail: "logon failed", next: "" } });
    if (body.verb !== "status") {
      sent.push(body);
      output = body.verb === "leave-domain" ? LEFT : JOINED;
    }
    return route.fulfill({ json: { output } });
  });
  await open(page, "files");
  await expect(page.getByText("files has not joined")).toBeVisible();
  await checkAxe(page);

  const password = dialog(page).getByLabel("Password");
  await button(page, "Join the domain of files").click();
  await expect(password).toHaveAttribute("type", "password");
  await password.fill("wrong");
  await expectRefusal(page, "Join", "logon failed");
  await password.fill(PASSWORD);
  await dialog(page).getByLabel("Organizational unit").fill("Servers");
  await dialog(page).getByLabel("Replace").check();
  await expect(dialog(page)).toContainText("loses its domain membership");
  await confirm(page, "Join");
  await expect(joined(page)).toHaveText("Yes");

  await button(page, "Join the domain of files").click();
  await expect(dialog(page)).toContainText("updates the aliases");
  await expect(password).toHaveValue("");
  await confirm(page, "Cancel");
  await button(page, "Change machine password of files").click();
  await expect(page.getByText("Change machine password: done")).toBeVisible();
  await button(page, "Leave the domain of files").click();
  await password.fill(PASSWORD);
  await confirm(page, "Leave");
  await expect(joined(page)).toHaveText("No");

  const credentials = { user: "Administrator", password: PASSWORD };
  expect(sent).toEqual([
    { verb: "join-domain", arguments: { ...credentials, ou: "Servers", replace: true } },
    { verb: "change-password" },
    { verb: "leave-domain", arguments: credentials },
  ]);
  await expect(orders(page)).toBeEmpty();
  const stored = await page.evaluate(() => JSON.stringify([localStorage, sessionStorage, document.cookie]));
  expect([stored, await page.content(), page.url(), ...urls].join()).not.toContain(PASSWORD);
});

test("a slow status call is not repeated, even when the page is reopened", async ({ page }) => {
  const verbs: string[] = [];
  await page.clock.install();
  await mock(page, "administer", async (route) => {
    const { verb } = route.request().postDataJSON();
    verbs.push(verb);
    if (verb !== "status") await route.fulfill({ json: { output: JOINED } });
  });
  await open(page, "files");
  await expect.poll(() => verbs).toEqual(["status"]);
  await page.clock.fastForward(30_000);
  await go(page, "resources/web");
  await expect(page.getByRole("heading", { name: "Back ends" })).toBeVisible();
  await go(page, "resources/files");
  await button(page, "Check now on files").press("Enter");
  await expect(joined(page)).toHaveText("Yes");
  expect(verbs).toEqual(["status", "check"]);
});
