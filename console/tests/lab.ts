// The lab that tests/services/console.rs has made: n2 coordinates Volume1, n3 has no path to it, web1 runs on n1.
import { execFile } from "node:child_process";
import { randomUUID } from "node:crypto";
import { promisify } from "node:util";

export const {
  CSV_TEST_CSVCTL: CSVCTL = "",
  CSV_TEST_LAB: LAB = "",
  CSV_TEST_LAB_DIR: LAB_DIR = "",
} = process.env;
export const PASSWORD = randomUUID();

export const csvctl = async (...args: string[]) =>
  (await promisify(execFile)(CSVCTL, ["--lab", LAB, ...args], { timeout: 180_000 })).stdout;
export const lab = (verb: string, ...args: string[]) => csvctl("lab", verb, "--name", LAB, ...args);
export const sh = (node: string, script: string) => lab("exec", node, "--", "sh", "-ec", script);

/** Alice administers and Rita reads. They exist only in the mount namespace of the node. */
export function addUsers(node: string) {
  return sh(
    node,
    `cd "$(mktemp -d /run/csv/users.XXXXXX)"
    hash=$(openssl passwd -6 ${PASSWORD})
    for file in passwd group; do
      grep -Ev '^(alice|rita|csv-admins|csv-readers):' /etc/$file >$file
    done
    printf '%s::/:/bin/sh\\n' alice:x:61001:61001 rita:x:61002:61002 >>passwd
    printf '%s\\n' csv-admins:x:61001:alice csv-readers:x:61002:rita >>group
    printf '%s:19000:0:99999:7:::\\n' "alice:$hash" "rita:$hash" >shadow
    for file in passwd group shadow; do mount --bind $file /etc/$file; done`,
  );
}
