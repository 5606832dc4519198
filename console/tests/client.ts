// A client on the lab's bridge, outside the cluster, with a DNS server. `serve()` gives the bridge its address.
import { expect } from "@playwright/test";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import fs from "node:fs";
import { promisify } from "node:util";
import { LAB, LAB_DIR } from "./lab";

export const DNS = {
  host: 254,
  zone: "lab.test",
  key: "lab-key",
  secret: btoa("a secret for this lab only"),
};

const NETWORK = `--net=/run/netns/csv-${LAB}`;
const DIR = `${LAB_DIR}/client`;

export const address = (host: number): string =>
  [...JSON.parse(fs.readFileSync(`${LAB_DIR}/lab.json`, "utf8")).subnet, host].join(".");

async function run(...command: string[]): Promise<string> {
  try {
    return (await promisify(execFile)("nsenter", [NETWORK, ...command], { timeout: 60_000 })).stdout.trim();
  } catch (cause) {
    // smbclient reports its errors on standard output.
    throw new Error(`${command[0]} failed: ${(cause as { stdout: string }).stdout}`, { cause });
  }
}

export const resolve = (name: string): Promise<string> =>
  run("dig", `@${address(DNS.host)}`, "+short", "+time=1", `${name}.${DNS.zone}`);

/** The server exits with this process at the latest. */
export async function startDns(): Promise<ChildProcess> {
  const at = address(DNS.host);
  fs.rmSync(DIR, { recursive: true, force: true });
  fs.mkdirSync(DIR);
  fs.writeFileSync(`${DIR}/zone`, `$TTL 60\n@ IN SOA ns admin 1 60 60 60 60\n@ IN NS ns\nns IN A ${at}\n`);
  fs.writeFileSync(
    `${DIR}/conf`,
    `options { directory "${DIR}"; listen-on { ${at}; }; listen-on-v6 { none; }; pid-file none;
      session-keyfile none; recursion no; notify no; dnssec-validation no; };
    controls { };
    key "${DNS.key}" { algorithm hmac-sha256; secret "${DNS.secret}"; };
    zone "${DNS.zone}" { type primary; file "zone"; allow-update { key ${DNS.key}; }; };`,
  );
  const named = ["named", "-g", "-n", "1", "-c", `${DIR}/conf`];
  const server = spawn("nsenter", [NETWORK, "setpriv", "--pdeathsig", "KILL", ...named], { stdio: "ignore" });
  await expect.poll(() => resolve("ns").catch(String)).toBe(at);
  return server;
}

/** Writes the file `note` to a share. `account` is USER%PASSWORD. */
export async function writeNote(share: string, account: string, text: string): Promise<void> {
  fs.writeFileSync(`${DIR}/note`, text);
  const state = ["lock", "cache", "state"].map((kind) => `--option=${kind} directory=${DIR}`);
  await run("smbclient", share, "-s", "/dev/null", ...state, "-U", account, "-c", `put ${DIR}/note note`);
}
