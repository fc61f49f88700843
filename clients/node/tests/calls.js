// The Node.js client of the benchmarks. It leads and steps down as often as each line of input says.

import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { connect, lead } from "conclave-client";

const client = connect();
const name = `node-${process.pid}`;
let lastToken = 0n;

/** @param {import("conclave-client").Term} term */
async function work({ token }) {
  assert.ok(BigInt(token) > lastToken, "the token did not rise");
  lastToken = BigInt(token);
}

console.log("{}");
for await (const line of createInterface({ input: process.stdin })) {
  for (let turn = 0; turn < Number(line); turn++) await lead(client, name, name, work);
  console.log("{}");
}
client.close();
