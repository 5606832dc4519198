// What the pictures show. In the lab, n2 coordinates Volume1, and n3 has no path to it.
import path from "node:path";
import { address, DNS } from "../tests/client";
import { csvctl, sh } from "../tests/lab";

export const { CSV_PICTURES_SITE: SECOND_SITE = "", CSV_PICTURES_DIR: WORK_DIR = "" } = process.env;

const VOLUME = "/ClusterStorage/Volume1";
const MANIFEST = path.resolve("../crates/resource/examples/c/heartbeat_file.json");

/** Runs each line as a csvctl command. No argument may contain a space. */
async function run(...lines: string[]): Promise<void> {
  for (const line of lines) await csvctl(...line.trim().split(/\s+/));
}

/** A template, four VMs from it, and their replicas at the second site. */
export async function addVms(): Promise<void> {
  await sh(
    "n1",
    `cd ${VOLUME}
    mkdir docs iso
    truncate -s 754M iso/debian-13.iso
    cp ${WORK_DIR}/guest debian.img
    dd if=/dev/urandom of=debian.img bs=1M seek=1 count=48 conv=fsync
    truncate -s 2G debian.img
    csvctl vm add debian --disk $PWD/debian.img --memory 256 --set accelerator=tcg`,
  );
  await run(
    "vm template debian",
    "vm deploy debian web1 web2 mail",
    "vm deploy debian db --memory 512",
    "group set db --priority high --preferred n1",
    "group set web1 --start-after db --preferred n1",
    "group set web2 --start-after db --preferred n2",
    "vm batch start db web1 web2",
    `snapshot schedule set dr --all-vms --every 1h --keep 8 --replicate-to ${SECOND_SITE}:Volume1`,
    "snapshot schedule run dr",
  );
}

/** A file server, and a resource of the example type. The lab's DNS server must be running. */
export async function addServices(): Promise<void> {
  await run(
    "group add files --preferred n1,n2",
    `resource add files-ip --group files --type IPAddress --set address=${address(120)}/24`,
    `resource add files-name --group files --type NetworkName --depends [files-ip] --set name=files
      --set zone=${DNS.zone} --set server=${address(DNS.host)}
      --set tsig_key=${DNS.key} --set tsig_secret=${DNS.secret}`,
    `resource add docs --group files --type FileShare --depends [files-name]
      --set share=docs --set path=${VOLUME}/docs --set full_users=backup`,
    "group online files",
    `resource type-add HeartbeatFile --library ${WORK_DIR}/heartbeat_file.so --required path --console ${MANIFEST}`,
    "group add monitor --preferred n1",
    "resource add pulse --group monitor --type HeartbeatFile --set path=/run/csv/pulse",
    "group online monitor",
  );
}
