// Builds a bootable CD image from installer.s. It has only the El Torito structures that a BIOS reads, and no files.
import { execFileSync } from "node:child_process";
import { mkdirSync, readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";

const SECTOR_BYTES = 2048;
const SECTORS = { primary: 16, bootRecord: 17, terminator: 18, catalog: 19, code: 20, count: 32 };

export function buildInstaller(dir: string): Buffer {
  mkdirSync(dir, { recursive: true });
  const source = fileURLToPath(new URL("installer.s", import.meta.url));
  execFileSync("as", ["--32", "-o", "installer.o", source], { cwd: dir });
  execFileSync("objcopy", ["-O", "binary", "-j", ".text", "installer.o", "installer.bin"], { cwd: dir });

  const image = Buffer.alloc(SECTORS.count * SECTOR_BYTES);
  const sector = (name: keyof typeof SECTORS): Buffer => image.subarray(SECTORS[name] * SECTOR_BYTES);
  sector("primary").write("\x01CD001\x01", "latin1");
  sector("bootRecord").write("\x00CD001\x01EL TORITO SPECIFICATION", "latin1");
  sector("bootRecord").writeUInt32LE(SECTORS.catalog, 71);
  sector("terminator").write("\xffCD001\x01", "latin1");
  // The validation entry: header, checksum and signature.
  sector("catalog").set([1]);
  sector("catalog").set([0xaa, 0x55, 0x55, 0xaa], 28);
  // The default entry: bootable, no emulation, four 512-byte sectors.
  sector("catalog").set([0x88, 0, 0, 0, 0, 0, 4, 0, SECTORS.code], 32);
  sector("code").set(readFileSync(`${dir}/installer.bin`));
  return image;
}
