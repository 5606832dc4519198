// A shutdown of the cluster, watched through its address. The name makes this file run last.
import { expect } from "@playwright/test";
import type { Cluster, Group, Resource, Vm } from "../src/api/types";
import { fact, orders, test } from "./browser";
import { confirm, press } from "./forms";
import { csvctl, lab, sh } from "./lab";
import { api, serve, signInAs } from "./session";

const NODES = ["n1", "n2", "n3"];
const GATE = "/run/csv/gate";

/** A node that has not stopped has a volume mounted. */
const mounts = async (): Promise<string> =>
  (await Promise.all(NODES.map((node) => sh(node, "grep ' /ClusterStorage/' /proc/mounts || true")))).join(
    "",
  );

test("a shutdown shows each stage, and is done when the nodes have stopped", async ({ page }) => {
  await serve();
  const { address } = (await api<Resource>("GET", "/v1/resources/console-address")).properties;
  const { name } = await api<Cluster>("GET", "/v1/cluster");
  // A guest without an operating system would delay the shutdown by two minutes.
  for (const vm of await api<Vm[]>("GET", "/v1/vms"))
    if (vm.state !== "stopped") await csvctl("vm", "stop", vm.name, "--kill");
  // Both the service and the open file last until the test ends them. The service outranks the console's group.
  await sh("n1", `printf '%s\\n' 'trap "" TERM' 'while [ -e ${GATE} ]; do sleep 0.2; done' >${GATE}`);
  await api("PUT", "/v1/groups/slow", { priority: 3000, preferred: ["n1"] });
  const properties = { command: `/bin/sh ${GATE}`, stop_timeout_ms: "120000" };
  await api("PUT", "/v1/resources/slow", { kind: "GenericApplication", group: "slow", properties });
  await csvctl("group", "online", "slow");
  const open = "/ClusterStorage/Volume1/open";
  await sh(
    "n2",
    `touch ${GATE}; setsid sh -c 'while [ -e ${GATE} ]; do sleep 0.2; done' >${open} 2>&1 </dev/null &`,
  );
  const holder = (await api<Group>("GET", "/v1/groups/console")).node!;

  await signInAs(page, "administer", "cluster");
  await press(page, `Shut down ${name}`);
  await confirm(page, "Shut down");
  await expect(orders(page)).toContainText(/Stopping guests and services: .*slow/);
  await expect(fact(page, "Waiting")).toContainText("console");
  await sh("n1", `rm ${GATE}`);
  await expect(orders(page)).toContainText("Waiting for other applications to close their files");
  await expect(fact(page, "Stage")).toContainText("Waiting for other applications");
  await expect(orders(page)).not.toContainText("done");
  expect(await mounts()).not.toBe("");

  await sh("n2", `rm ${GATE}`);
  await expect(orders(page)).toContainText(`Shut down ${name}: done`);
  expect(await mounts()).toBe("");
  await expect(orders(page)).toContainText("The hosts can be powered off");
  await expect.poll(() => sh(holder, "ip address")).not.toContain(address);

  for (const node of NODES) await lab("crash", node);
  for (const node of NODES) await lab("restart", node, "--wait-s", "0");
  await signInAs(page, "administer", "cluster");
  await expect(page.getByText("Stop everything before you power the hosts off")).toBeVisible();
  await expect(() => csvctl("volume", "wait", "Volume1")).toPass();
});
