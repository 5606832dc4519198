// The console with made-up replies of the API.
import type { Page } from "@playwright/test";
import type { Cluster, Node, Session, Vm, Volume } from "../src/api/types";

export const many = <T>(length: number, make: (number: number) => T) =>
  Array.from({ length }, (_, index) => make(index + 1));
export const node = (number: number): Node => ({
  name: `n${number}`,
  address: `10.0.0.${number}`,
  state: "up",
  reason: "",
  since_unix_ms: 1,
  version: "1",
  volumes: [],
  groups: 16,
  may_vote: true,
});
export const vm = (number: number): Vm => ({
  name: `vm${number}`,
  group: `vm${number}`,
  state: "running",
  reason: "",
  node: `n${(number % 64) + 1}`,
  memory_mib: 4096,
  cpus: 2,
  kind: "VirtualMachine",
  since_unix_ms: 1,
  resource_state: "online",
  node_lost: false,
  running_memory_mib: 4096,
  running_cpus: 2,
});
export const volume = (number: number): Volume => ({
  name: `Volume${number}`,
  fs: "xfs",
  state: "online",
  reason: "",
  preferred: [],
  id: `${number}`,
  path: `/ClusterStorage/Volume${number}`,
  epoch: 1,
  since_unix_ms: 1,
  online: true,
  members: [],
  control: "auto",
  modes: many(64, (of) => ({ node: `n${of}`, mode: "direct", reason: "", since_unix_ms: 1 })),
});

/** Opens the console on 64 nodes and 1,000 machines. The scene may change the answers that it gets back. */
export async function open(page: Page, to: string) {
  const tally = (all: number) => ({ working: all, all });
  const cluster: Cluster = {
    name: "large",
    node: "n1",
    alerts: [],
    nodes: tally(64),
    volumes: tally(32),
    vms: tally(1000),
    quorum: { voters: ["n1"], live: ["n1"], tolerates: 0, witness: "none", dynamic: true },
  };
  const session: Session = { user: "alice", role: "administer" };
  const answers: Record<string, object | undefined> = {
    session,
    cluster,
    nodes: many(64, node),
    vms: many(1000, vm),
    volumes: many(32, volume),
    events: [],
    tasks: [],
  };
  await page.route("**/*", (route) => {
    const path = new URL(route.request().url()).pathname;
    if (!path.startsWith("/v1/")) return route.fulfill({ path: `../target/console${path}` });
    const json = answers[path.slice("/v1/".length)];
    return route.fulfill(json ? { json } : { status: 404, json: { detail: "there is none", next: "" } });
  });
  await page.goto(`https://console.test/index.html#/${to}`);
  return answers;
}

/** The method, the path with its query, and the body of the change that `action` requests. */
export async function sentTo(page: Page, action: () => Promise<void>): Promise<unknown[]> {
  const [request] = await Promise.all([page.waitForRequest((of) => of.method() !== "GET"), action()]);
  return [
    `${request.method()} ${decodeURIComponent(request.url().split("/v1/")[1]!)}`,
    request.postDataJSON(),
  ];
}
