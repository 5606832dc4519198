// How the console words what the API reports. The replies are made up, so these need no lab.
import { expect } from "@playwright/test";
import type { Schemas, Task } from "../src/api/types";
import { button, go, orders, row, test } from "./browser";
import { confirm } from "./forms";
import { open, vm } from "./simulation";

const failed = (detail: string, rest: Partial<Task> = {}): Task => ({
  id: "1",
  title: "Fail over",
  user: "bob",
  begun_unix_ms: 1,
  state: "failed",
  progress: "",
  can_cancel: false,
  problem: { title: "Conflict", status: 409, detail, next: "" },
  ...rest,
});

test("the errors of a batch name controls, and a remedy of a later release keeps its text", async ({
  page,
}) => {
  const answers = await open(page, "none");
  const remedies = [
    { action: "trust", text: "set `trust`" },
    { action: "later", text: "set `later`" },
  ] as Schemas["Advice"][];
  const result = [{ vm: "db", error: "it is privileged. Either set `trust`, or set `later`." }];
  answers.tasks = [failed("the action failed for 1 of 1 VMs:", { remedies, result })];
  await go(page, "tasks");
  await expect(row(page, "tasks", "Fail over")).toContainText(
    "Either select “Trust the copy”, or set later.",
  );
});

test("a VM named a keeps its name at the start of a message", async ({ page }) => {
  const answers = await open(page, "none");
  answers["vms/a"] = { ...vm(1), name: "a", state: "stopped", node: null };
  answers["vms/a/start"] = { changed: true, task: failed("a is reserved by a task") };
  await go(page, "vms/a");
  await button(page, "Start a").click();
  await expect(orders(page)).toContainText("a is reserved by a task");
});

test("a shutdown whose end was not seen is never done", async ({ page }) => {
  await page.clock.install();
  const answers = await open(page, "none");
  const idle = { stage: "none", stopping_groups: [], waiting_groups: [], nodes: [], warnings: [] };
  Object.assign(answers, { status: { name: "large" }, shutdown: idle });
  await go(page, "cluster");
  await button(page, "Shut down large").click();
  answers.shutdown = { ...idle, stage: "volumes", nodes: ["n1"] };
  await confirm(page, "Shut down");
  await expect(orders(page)).toContainText("Unmounting the volumes: n1");
  await page.route("**/v1/shutdown", (route) => route.abort());
  await expect(page.getByText("This is the last stage that the console has seen")).toBeVisible();
  await page.clock.fastForward(30_000);
  await expect(orders(page)).toContainText(/Shut down large: unknown.*Before you cut the power/);
});
