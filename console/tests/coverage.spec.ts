// Everything the API can do, the console can do. This reads the sources, and needs neither a browser nor a lab.
import { expect, test } from "@playwright/test";
import fs from "node:fs";

/** The operations that no source spells out, each with its reason. */
const UNUSED: Record<string, string> = {
  "GET /metrics": "for Prometheus; the charts use the history of each VM and volume",
  "GET /v1/openapi.json": "describes the API itself",
  "GET /v1/events/stream": "the console polls GET /v1/events, which survives a failover",
  "GET /v1/io": "shown for each volume, from GET /v1/volumes/{name}/io",
  "GET /v1/nodes/{name}": "GET /v1/nodes has the same fields",
  "GET /v1/quorum": "GET /v1/status has the same fields",
  "GET /v1/snapshots/{name}/changes": "the pages of GET /v1/snapshots/{name}/diff",
  "GET /v1/volumes/{name}/snapshot-usage": "GET /v1/snapshots adds up its pages",
  "POST /v1/lines/{id}/read": "called by guest/channel.ts, with a computed path",
  "POST /v1/lines/{id}/write": "called by guest/channel.ts, with a computed path",
  "DELETE /v1/lines/{id}": "called by guest/channel.ts, with a computed path",
  "POST /v1/volumes/{name}/received-snapshots": "only for `csvctl snapshot receive`",
  "POST /v1/snapshots/{name}/transfers": "only for csvctl, which sends the replica",
  "POST /v1/volumes/{name}/snapshot-offers": "only for `csvctl snapshot receive`",
  "GET /v1/volumes/{name}/history": "GET /v1/volumes/{name}/metrics has the same samples, for any period",
  "POST /v1/site-rosters": "only the other site's cluster calls it",
  "POST /v1/replica-removals": "only the other site's cluster calls it",
  "POST /v1/site-returns": "only the other site's cluster calls it, when it hands VMs over",
  "POST /v1/disk-compactions": "only for `csvctl disk compact`; the console shows and cancels its task",
  "POST /v1/session": "csv-web calls it for /auth/password and /auth/oidc",
  "PUT /v1/rolling-updates/{id}": "only for `csvctl cluster rolling-update`",
  "DELETE /v1/rolling-updates/{id}": "only for `csvctl cluster rolling-update`",
  "DELETE /v1/database/{name}": "only for `csvctl db discard`, which the alert names",
  "PUT /v1/notifications": "the console edits them with PATCH",
  "PATCH /v1/vms/{name}": "the console has a dialog for each of its parts",
  "PUT /v1/cluster": "a host serves no console before it is in a cluster",
};

function sources(directory: string): string[] {
  return fs.readdirSync(directory, { withFileTypes: true }).flatMap((entry) => {
    const path = `${directory}/${entry.name}`;
    if (entry.isDirectory()) return sources(path);
    return path.endsWith(".d.ts") ? [] : [fs.readFileSync(path, "utf8")];
  });
}

/** A path counts as a GET unless a method precedes it. `${kind}` stands for both VMs and groups. */
function calls(source: string): string[] {
  const text = source.replace(/^\s*(\/\/|\/?\*).*/gm, "").replace(/\$\{(?!kind\})[^}]*\}/g, "{}");
  const found = text.matchAll(/(?:"([A-Z]+)",\s*)?(?:path)?["`]\.?(\/v1\/[^"`?]*)/g);
  return [...found].flatMap(([, method = "GET", at]) =>
    ["vms", "groups"].map((kind) => `${method} ${at}`.replace("/v1/${kind}", `/v1/${kind}`)),
  );
}

test("the console uses every operation of the API, or has a reason not to", () => {
  const paths: Record<string, object> = JSON.parse(fs.readFileSync("../docs/openapi.json", "utf8")).paths;
  const operations = Object.entries(paths).flatMap(([at, methods]) =>
    Object.keys(methods).map((method) => `${method.toUpperCase()} ${at}`),
  );
  const used = new Set(sources("src").flatMap(calls));
  const unused = operations.filter((operation) => !used.has(operation.replace(/\{[^}]*\}/g, "{}")));
  expect(unused.sort()).toEqual(Object.keys(UNUSED).sort());
});
