// Copies the libraries that the console loads from node_modules to src/vendor, so that building the server needs no
// Node.js. With --check, it fails if the copies differ from the versions in package-lock.json.

import { mkdirSync, readFileSync, writeFileSync } from "node:fs";

const read = (path) => readFileSync(new URL(`../node_modules/${path}`, import.meta.url), "utf8");
const script = (path) => read(path).replace(/\/\/# sourceMappingURL=.*\n?/, "");
const license = (name) => `${name} ${JSON.parse(read(`${name}/package.json`)).version}\n\n${read(`${name}/LICENSE`)}`;

const files = {
  "preact.js": script("preact/dist/preact.mjs"),
  "preact.d.ts": 'export * from "preact";\n',
  // Browsers resolve a package name only through an inline import map, which the content security policy forbids.
  "hooks.js": script("preact/hooks/dist/hooks.mjs").replace('from"preact"', 'from"./preact.js"'),
  "hooks.d.ts": 'export * from "preact/hooks";\n',
  "htm.js": script("htm/dist/htm.module.js"),
  "htm.d.ts": 'export { default } from "htm";\n',
  "diff/array.js": script("diff/libesm/diff/array.js"),
  "diff/array.d.ts": 'export { diffArrays } from "diff";\n',
  "diff/base.js": script("diff/libesm/diff/base.js"),
  "util/yield.js": script("diff/libesm/util/yield.js"),
  "LICENSES.txt": ["preact", "htm", "diff"].map(license).join("\n\n"),
};

for (const [name, text] of Object.entries(files)) {
  const path = new URL(`../src/vendor/${name}`, import.meta.url);
  if (!process.argv.includes("--check")) {
    mkdirSync(new URL(".", path), { recursive: true });
    writeFileSync(path, text);
  } else if (readFileSync(path, "utf8") !== text) {
    throw new Error(`src/vendor/${name} differs from its package; run \`make generate\``);
  }
}
