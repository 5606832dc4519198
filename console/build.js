// Bundles the console into target/console, which both csv-web and Cockpit serve.
import { build } from "esbuild";
import fs from "node:fs";

const outdir = "../target/console";

function licenceOf(dir) {
  const { name, version, license } = JSON.parse(fs.readFileSync(`${dir}/package.json`));
  const places = [dir, `${dir}/docs`, `${dir}/vendor/pako`].filter((place) => fs.existsSync(place));
  const files = places.flatMap((place) =>
    fs
      .readdirSync(place)
      .filter((file) => /^(licen[cs]e|authors)/i.test(file))
      .map((file) => `${place}/${file}`),
  );
  const source = `Source: https://www.npmjs.com/package/${name}/v/${version}`;
  return [`==== ${name} ${version} (${license})`, source, ...files.map((file) => fs.readFileSync(file))].join(
    "\n\n",
  );
}

fs.rmSync(outdir, { recursive: true, force: true });
const { metafile } = await build({
  entryPoints: ["src/main.tsx"],
  outdir,
  bundle: true,
  minify: true,
  format: "esm",
  target: "es2022",
  metafile: true,
  loader: { ".woff2": "file", ".svg": "dataurl" },
});
fs.cpSync("public", outdir, { recursive: true });

const inputs = Object.values(metafile.outputs).flatMap((output) => Object.keys(output.inputs));
const packages = new Set(inputs.flatMap((input) => input.match(/^.*node_modules\/(?:@[^/]+\/)?[^/]+/) ?? []));
fs.appendFileSync(`${outdir}/third-party-licences.txt`, [...packages].sort().map(licenceOf).join("\n\n"));
