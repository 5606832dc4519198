// An edit changes only what it names, and results and states are true. Each test continues from the previous one.
import { expect, type Locator, type Page } from "@playwright/test";
import type { Cluster, Resource, Schedule, Schemas, Snapshots, Vm } from "../src/api/types";
import { button, dialog, fact, go, orders, row, tab, test, tile } from "./browser";
import { confirm, expectRefusal, field, press } from "./forms";
import { csvctl, LAB_DIR, sh } from "./lab";
import { api, ensureVolume2, serve, signInAs } from "./session";

const VOLUME = "/ClusterStorage/Volume2";
const BACKUPS = `${LAB_DIR}/backups`;

const alert = (page: Page, text: string | RegExp): Locator =>
  page.getByRole("alert").filter({ hasText: text });
const alerts = (page: Page): Locator => page.getByRole("region", { name: "Alerts" });
const web = (): Promise<Schemas["Web"]> => api("GET", "/v1/web");

/** The disk is not bootable, so the firmware waits and the guest costs little CPU. */
async function addVm(name: string, file: string, ...options: string[]): Promise<void> {
  await sh("n1", `truncate -s 8M ${VOLUME}/${file}`);
  const hardware = ["--disk", `${VOLUME}/${file}`, "--memory", "32", "--set", "accelerator=tcg"];
  await csvctl("vm", "add", name, ...hardware, ...options);
}

test.beforeAll(async () => {
  await serve();
  await ensureVolume2();
});

test.describe("settings", () => {
  test("the dialog for recipients keeps or reports another administrator's change", async ({ page }) => {
    const saved = (): Promise<Schemas["Notifications"]> => api("GET", "/v1/notifications");
    const mail = { server_url: "smtp://127.0.0.1:2525", from: "csv@lab.test", to: ["a@lab.test"] };
    await signInAs(page, "administer", "cluster/alerts");
    await press(page, "Set alert recipients");
    await api("PATCH", "/v1/notifications", { mail });
    await field(page, "Report redirected I/O after").fill("1h");
    await confirm(page, "Set");
    expect(await saved()).toMatchObject({ mail, redirected_after_s: 3600 });

    await expect(fact(page, "Mail to")).toHaveText("a@lab.test");
    await press(page, "Set alert recipients");
    const theirs = { ...mail, to: ["b@lab.test"] };
    await api("PATCH", "/v1/notifications", { mail: theirs });
    await field(page, "Sender address").fill("cluster@lab.test");
    await expectRefusal(page, "Set", "open it again");
    expect((await saved()).mail).toMatchObject(theirs);

    await confirm(page, "Cancel");
    await expect(fact(page, "Mail to")).toHaveText("b@lab.test");
    await press(page, "Set alert recipients");
    await expect(field(page, "Recipient addresses")).toHaveValue("b@lab.test");
    await api("PUT", "/v1/notifications", {});
  });

  test("the dialog for web settings keeps another administrator's change", async ({ page }) => {
    const { session_s } = await web();
    await signInAs(page, "administer", "cluster/web");
    await press(page, "Change web settings");
    await api("PUT", "/v1/web", { session_s: "3h" });
    await confirm(page, "Change");
    await expect(orders(page)).toContainText("No change was needed");
    expect((await web()).session_s).toBe(3 * 3600);
    await api("PUT", "/v1/web", { session_s });
  });

  test("assigning a role does not replace one", async ({ page }) => {
    const { roles } = await web();
    expect(roles["csv-admins"]).toBe("administer");
    await signInAs(page, "administer", "cluster/access");
    await press(page, "Assign a role");
    await field(page, "User group").fill("csv-admins");
    await expectRefusal(page, "Assign", "csv-admins already has the role administer");
    expect((await web()).roles).toEqual(roles);
    await field(page, "User group").fill("guests");
    await expect(dialog(page).getByRole("alert")).toHaveCount(0);
    await confirm(page, "Assign");
    expect((await web()).roles).toEqual({ ...roles, guests: "read" });
    await api("PUT", "/v1/web", { roles });
  });

  test("stopping the console's own group comes with a warning", async ({ page }) => {
    await signInAs(page, "administer", "groups/console");
    await press(page, "Stop console");
    await expect(dialog(page)).toContainText(/has the console's address.*csvctl group online console/);
  });
});

test.describe("an application", () => {
  const saved = (): Promise<Resource> => api("GET", "/v1/resources/job");

  test.beforeAll(async () => {
    await csvctl("group", "add", "batch");
    await api("PUT", "/v1/resources/job", {
      group: "batch",
      kind: "GenericApplication",
      properties: { command: `/bin/sh -c 'echo "got $PASSWORD"; sleep 1; exit 3'`, env: "PASSWORD=old" },
      policy: { restart_threshold: 0, retry_after_ms: 0 },
      possible: ["n1"],
    });
  });

  test.afterAll(async () => {
    await csvctl("group", "offline", "batch");
    await csvctl("resource", "remove", "job");
    await csvctl("group", "remove", "batch");
  });

  test("another administrator's checkpoint is not overwritten", async ({ page }) => {
    await signInAs(page, "administer", "resources/job");
    await press(page, "Edit resource job", "Placement and checkpoints", "Add checkpoint");
    await field(page, "checkpoint 1").fill("/run/csv/mine");
    await api("PUT", "/v1/resources/job", { checkpoints: ["/run/csv/theirs"] });
    await expectRefusal(page, "Save", "open it again");
    expect((await saved()).checkpoints).toMatchObject([{ path: "/run/csv/theirs" }]);
    await api("PUT", "/v1/resources/job", { checkpoints: [] });
  });

  test("a masked variable takes a value with an equals sign, and stays masked", async ({ page }) => {
    const before = await saved();
    await signInAs(page, "administer", "resources/job");
    await press(page, "Edit resource job");
    await dialog(page).getByLabel("env", { exact: true }).pressSequentially("c2VjcmV0==");
    await confirm(page, "Save");
    const after = await saved();
    expect(after.revision).not.toBe(before.revision);
    expect([after.properties, after.secrets]).toEqual([before.properties, before.secrets]);
    await expect(row(page, "properties", /^env/)).toContainText("PASSWORD=");
    await expect(page.getByRole("main")).not.toContainText("c2VjcmV0");
  });

  test("a failure shows the output and the log, and a stop is told in plain words", async ({ page }) => {
    await signInAs(page, "administer", "groups/batch");
    await press(page, "Start batch");
    await expect(fact(page, "State")).toContainText("failed");
    await go(page, "resources/job");
    await expect(fact(page, "State")).toContainText(/its output is in \/\S+ on n1/);
    await expect(page.getByText(/^The end of \/\S+ on n1$/)).toBeVisible();
    await expect(page.locator("pre.output")).toContainText("got c2VjcmV0==");

    await go(page, "groups/batch");
    await press(page, "Stop batch");
    await confirm(page, "Stop");
    await expect(fact(page, "State")).toHaveText(/^offline\s*stopped on request$/);
    await expect(page.getByRole("table", { name: "resources" })).not.toContainText(/released|leaving/);
  });
});

test.describe("a removed volume's LUN", () => {
  const lun = (page: Page): Locator =>
    page
      .locator(".pf-v6-c-radio", { hasText: "in use: the data of a volume named Volume2" })
      .getByRole("radio");

  async function overwrite(page: Page): Promise<void> {
    await signInAs(page, "administer", "new-volume");
    await expect(lun(page)).toBeDisabled();
    await page.getByLabel("Overwrite a LUN that has data").check();
    await lun(page).check();
    await press(page, "Next");
  }

  test.beforeAll(async () => {
    await sh("n1", `echo old >${VOLUME}/earlier`);
    await csvctl("volume", "offline", "Volume2");
    await csvctl("volume", "remove", "Volume2");
  });

  test("it is not formatted for a name that is refused", async ({ page }) => {
    await overwrite(page);
    for (const [name, reason] of Object.entries({
      "two words": "not a valid volume name",
      volume1: "Volume1 already exists",
    })) {
      await field(page, "Name").fill(name);
      await expect(alert(page, reason)).toBeVisible();
      await expect(button(page, "Next")).toBeDisabled();
      await expect(button(page, "Review")).toBeDisabled();
    }
    await field(page, "Name").fill("Volume2");
    await expect(button(page, "Next")).toBeEnabled();
    await expect(page.getByRole("alert")).toHaveCount(0);

    await csvctl("volume", "add", "Volume2");
    await ensureVolume2();
    expect(await sh("n1", `cat ${VOLUME}/earlier`)).toBe("old\n");
    await csvctl("volume", "offline", "Volume2");
    await csvctl("volume", "remove", "Volume2");
  });

  test("it is listed with its data, and is empty once it is formatted and added", async ({ page }) => {
    await overwrite(page);
    await field(page, "Name").fill("Volume2");
    await press(page, "Next", "Format and add");
    await expect(orders(page)).toContainText("Create Volume2: done");
    await ensureVolume2();
    expect(await sh("n1", `ls ${VOLUME}`)).toBe("");
  });
});

test.describe("a volume", () => {
  test("its tab and directory are in the address", async ({ page }) => {
    await sh("n1", `mkdir -p "${VOLUME}/iso/50% #1" && touch "${VOLUME}/iso/50% #1/inside"`);
    await signInAs(page, "administer", "volumes/Volume2");
    await tab(page, "Files").click();
    await press(page, "iso/", "50% #1/");
    await expect(page).toHaveURL(/#\/volumes\/Volume2\/files\/iso\/50%25%20%231$/);
    await page.reload();
    await expect(row(page, "files", "inside")).toBeVisible();
    await page.goBack();
    await expect(button(page, "50% #1/")).toBeVisible();
    await sh("n1", `rm -r ${VOLUME}/iso`);
  });

  test("maintenance is named in its alert, and the volume does not count as online", async ({ page }) => {
    await signInAs(page, "administer");
    await expect(tile(page, "volumes online")).toHaveText("2 of 2");
    await api("PUT", "/v1/volumes/Volume2/mode", { maintenance: true });
    await expect(alerts(page)).toContainText("Volume2 is in maintenance");
    await expect(tile(page, "volumes online")).toHaveText("1 of 2");
    await expect(alerts(page)).not.toContainText("cannot perform I/O");
  });

  test("alerts, dialogs and the search of events use its new name", async ({ page }) => {
    await api("PUT", "/v1/volumes/Volume2/mode", { maintenance: false });
    await csvctl("volume", "rename", "Volume2", "Sales");
    await api("PUT", "/v1/volumes/Volume2/mode", { maintenance: true });
    await signInAs(page, "administer");
    await expect(alerts(page)).toContainText("Sales is in maintenance");
    await alerts(page).getByRole("link", { name: "Show Sales" }).click();
    await api("PUT", "/v1/volumes/Volume2/mode", { maintenance: false });
    for (const [where, verb, on] of [
      ["Maintenance", "Grow", "Sales"],
      ["Maintenance", "Evacuate", "Sales"],
      ["Files", "Create directory", "in Sales"],
    ] as const) {
      await tab(page, where).click();
      await press(page, `${verb} ${on}`);
      await expect(dialog(page).getByRole("heading")).toHaveText(`${verb} ${on}`);
      await expect(dialog(page)).not.toContainText("Volume2");
      await confirm(page, "Cancel");
    }
    await go(page, "events");
    await page.getByLabel("Containing").fill("sales");
    // This event is older than the name.
    await expect(row(page, "events", /Volume2.* online/)).toContainText("Sales (Volume2)");
    await expect(row(page, "events", "Volume1")).toBeHidden();
    await csvctl("volume", "rename", "Sales", "Volume2");
    await csvctl("volume", "drop-old-paths", "Volume2");
  });
});

test.describe("a VM", () => {
  test.beforeAll(async () => {
    await sh("n1", `mkdir ${BACKUPS} ${VOLUME}/docs`);
    await addVm("erp", "erp.img", "--start");
  });

  test.afterAll(async () => {
    for (const { name } of await api<Schedule[]>("GET", "/v1/snapshot-schedules"))
      await csvctl("snapshot", "schedule", "remove", name);
    for (const { name, state } of await api<Vm[]>("GET", "/v1/vms")) {
      if (!["erp", "books"].includes(name)) continue;
      if (state !== "stopped") await csvctl("vm", "stop", name, "--kill");
      await csvctl("vm", "remove", name);
    }
    for (const { name } of (await api<Snapshots>("GET", "/v1/snapshots")).snapshots) {
      await csvctl("snapshot", "release", name);
      await csvctl("snapshot", "delete", name);
    }
    await sh("n1", `rm -rf ${BACKUPS} ${VOLUME}/*`);
  });

  test("the wizard refuses a value at its step, and forgets that once it is corrected", async ({ page }) => {
    await signInAs(page, "administer", "vms");
    await page.getByRole("link", { name: "Create a VM" }).click();
    await field(page, "Name").fill("draft");
    for (const [label, bad, reason, good] of [
      ["Memory", "lots", /memory.*lots/i, "32M"],
      ["Size", "plenty", /size.*plenty/i, "64M"],
    ] as const) {
      await field(page, label).fill(bad);
      await expect(alert(page, reason)).toBeVisible();
      await expect(button(page, "Next")).toBeDisabled();
      await field(page, label).fill(good);
      await expect(button(page, "Next")).toBeEnabled();
      await expect(page.getByRole("alert")).toHaveCount(0);
      if (label === "Memory") await press(page, "Next");
    }
    await field(page, "Size").fill("1T");
    await expect(alert(page, /free/)).not.toContainText("os error");
    await expect(button(page, "Next")).toBeDisabled();
    expect(await sh("n1", "ls /ClusterStorage/*")).not.toContain("draft");
    expect(await api("GET", "/v1/vms")).not.toContainEqual(expect.objectContaining({ name: "draft" }));
  });

  test("a new disk goes to its volume", async ({ page }) => {
    await signInAs(page, "administer", "vms/erp");
    await press(page, "Add disk to erp");
    await expect(dialog(page).getByLabel("Volume")).toHaveValue("Volume2");
  });

  test("a paused one has an alert, and does not count as running", async ({ page }) => {
    const { working, all } = (await api<Cluster>("GET", "/v1/cluster")).vms;
    await signInAs(page, "administer");
    await api("POST", "/v1/resources/erp/control", { verb: "pause" });
    await expect(alerts(page)).toContainText(/erp is not running/i);
    await expect(tile(page, "virtual machines running")).toHaveText(`${working - 1} of ${all}`);
    await alerts(page).getByRole("link", { name: "Show erp" }).click();
    await press(page, "Resume erp");
    await go(page, "");
    await expect(tile(page, "virtual machines running")).toHaveText(`${working} of ${all}`);
    await expect(page.getByRole("link", { name: "Show erp" })).toBeHidden();
  });

  test("a saved one shows the memory that it resumes with, until its state is discarded", async ({
    page,
  }) => {
    await signInAs(page, "administer", "vms/erp");
    await press(page, "Stop erp");
    await dialog(page).getByLabel("How").selectOption("save");
    await confirm(page, "Stop");
    await expect(fact(page, "State")).toHaveText(/^saved.*the next start resumes the guest/);
    await press(page, "Resize erp");
    await field(page, "Memory").fill("48M");
    await confirm(page, "Resize");
    await expect(fact(page, "Memory")).toHaveText("32 MiB 48 MiB pending");
    await go(page, "vms");
    await expect(row(page, "virtual machines", "erp")).toContainText(/erpsaved.*32 MiB/);
    await go(page, "vms/erp");
    await press(page, "Discard saved state of erp");
    await confirm(page, "Discard saved state");
    await expect(fact(page, "State")).toHaveText(/^stopped/);
    await expect(fact(page, "Memory")).toHaveText("48 MiB");
  });

  test("a renamed one is restored from its snapshot and its backup", async ({ page }) => {
    const write = (file: string, text: string): Promise<string> =>
      sh("n1", `printf ${text} | dd of=${VOLUME}/${file} conv=notrunc,fsync status=none`);
    const disks = (): Promise<string> => sh("n1", `cd ${VOLUME} && head -qc 5 erp.img other.img`);
    await write("erp.img", "first");
    await csvctl("vm", "snapshot", "erp", "early");
    await csvctl("vm", "backup", "erp", "--to", BACKUPS);
    await csvctl("vm", "rename", "erp", "books");
    await addVm("erp", "other.img");
    await write("other.img", "other");

    await write("erp.img", "later");
    await signInAs(page, "administer", "snapshots");
    await expect(row(page, "snapshots", /^erp@early/)).toContainText("VM books (was erp)");
    await expect(row(page, "snapshots", "Base of the next backup")).not.toContainText("Schedule");
    await press(page, "Restore erp@early");
    await expect(dialog(page)).toContainText("books");
    await confirm(page, "Restore");
    await expect(orders(page)).toContainText("Restore erp@early: done");
    expect(await disks()).toBe("firstother");

    await write("erp.img", "later");
    await tab(page, "Backups").click();
    await row(page, "backups", "books (was erp)")
      .getByRole("button", { name: "Restore books" })
      .press("Enter");
    await confirm(page, "Restore");
    await expect(orders(page)).toContainText(/Restore books from \S+: done/);
    expect(await disks()).toBe("firstother");
  });

  test("its schedule shows the time zone and the backups' directory, and is changed to files", async ({
    page,
  }) => {
    const kept = { at: "02:30", time_zone: "Europe/Berlin", keep: 5 };
    await api("PUT", "/v1/snapshot-schedules/night", {
      ...kept,
      every_s: 0,
      vm: "books",
      backup_to: BACKUPS,
    });
    await signInAs(page, "administer", "snapshots/schedules");
    await expect(row(page, "schedules", "night")).toContainText(`in ${BACKUPS}`);
    await press(page, "Edit night");
    await expect(field(page, "Time zone")).toBeVisible();
    await expect(field(page, "Time zone")).toHaveValue("Europe/Berlin");
    await dialog(page).getByLabel("Contents").selectOption("Files and directories");
    await field(page, "Path 1").fill(`${VOLUME}/docs`);
    await confirm(page, "Save");
    const [{ spec }] = await api<[Schedule]>("GET", "/v1/snapshot-schedules");
    expect(spec).toMatchObject({ ...kept, paths: [`${VOLUME}/docs`] });
    expect(spec.backup_to ?? spec.vm ?? null).toBeNull();
  });

  test("a removed one is not restored over the VM that has its name now", async ({ page }) => {
    await csvctl("vm", "remove", "books");
    const before = await api("GET", "/v1/resources/erp");
    await signInAs(page, "administer", "snapshots");
    await expect(row(page, "snapshots", /^erp@early/)).toContainText("VM erp (not in this cluster)");
    await press(page, "Restore erp@early");
    await expectRefusal(page, "Restore", "belongs to an earlier VM named erp");
    expect(await api("GET", "/v1/resources/erp")).toEqual(before);
  });
});
