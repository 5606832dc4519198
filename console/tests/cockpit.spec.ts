// The same files under a real Cockpit, whose bridge runs on n1. While this scene lasts, anybody on the machine
// can be root through that Cockpit, so it runs only when it is asked for.
import { expect } from "@playwright/test";
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import fs from "node:fs";
import { button, go, orders, row, tab, test } from "./browser";
import { confirm } from "./forms";
import { CSVCTL, LAB, LAB_DIR } from "./lab";

const PORT = 19090;

test.skip(!process.env.CSV_TEST_COCKPIT, "needs CSV_TEST_COCKPIT=1, cockpit-ws and cockpit-bridge");

test("under Cockpit it reads and orders without a sign-in", async ({ page }) => {
  const bridge = `${LAB_DIR}/bridge`;
  fs.cpSync("../target/console", `${LAB_DIR}/cockpit/csvfs`, { recursive: true });
  const command = `${CSVCTL} lab exec --name ${LAB} n1 -- env XDG_DATA_DIRS=${LAB_DIR}:/usr/share cockpit-bridge`;
  fs.writeFileSync(bridge, `#!/bin/sh\nexec ${command}\n`, { mode: 0o755 });
  const server = spawn(
    "/usr/lib/cockpit/cockpit-ws",
    ["--no-tls", "--address=127.0.0.1", `--port=${PORT}`, `--local-session=${bridge}`],
    { stdio: "inherit" },
  );
  try {
    await expect(() => page.goto(`http://127.0.0.1:${PORT}/cockpit/@localhost/csvfs/index.html`)).toPass();
    await expect(row(page, "volumes", "Volume1")).toContainText("no path to the LUN");
    await go(page, "volumes/Volume1");
    await tab(page, "Files").click();
    const file = `${LAB_DIR}/ä's.iso`;
    fs.writeFileSync(file, randomBytes(9_000_000));
    await page.locator("input[type=file]").setInputFiles(file);
    const download = page.waitForEvent("download");
    await button(page, "Download ä's.iso").click();
    expect(fs.readFileSync(await (await download).path()).equals(fs.readFileSync(file))).toBe(true);
    await button(page, "Delete ä's.iso").click();
    await confirm(page, "Delete");
    await go(page, "nodes");
    await button(page, "Pause n3").click();
    await button(page, "Resume n3").click();
    await expect(orders(page)).toContainText("Resume n3: done");
    await go(page, "vms/web1");
    await button(page, "Screen").click();
    await expect(button(page, "Type into the guest")).toBeEnabled();
    await go(page, "volumes/none");
    await expect(page.getByRole("alert")).toContainText("There is no volume");
  } finally {
    server.kill();
  }
});
