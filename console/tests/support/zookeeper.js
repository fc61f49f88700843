// Creates znodes over ZooKeeper's wire protocol.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { connect } from "node:net";
import { text } from "node:stream/consumers";
import { TIMEOUT_MS, until } from "./cluster.js";

const CREATE = 1;
const PERSISTENT = 0;
const EPHEMERAL_SEQUENTIAL = 3;
const ALL_PERMISSIONS = 31;

export const digestOf = (user, password) =>
  `${user}:${createHash("sha1").update(`${user}:${password}`).digest("base64")}`;

/** Encodes a number as 32 bits, and a string or a list of fields with its length first. */
function encode(field) {
  if (typeof field === "number") return Buffer.from(field.toString(16).padStart(8, "0"), "hex");
  const bytes = Array.isArray(field) ? Buffer.concat(field.map(encode)) : Buffer.from(field);
  return Buffer.concat([encode(bytes.length), bytes]);
}

/** Creates the znodes of a lock's contenders. They last for the member's longest session timeout. */
export const createSequentialZnodes = (member, dataByPath) =>
  createZnodes(member, dataByPath, undefined, EPHEMERAL_SEQUENTIAL);

/** Each znode gives all permissions to `owner`, a scheme and an ID. */
export async function createZnodes(member, dataByPath, owner = ["world", "anyone"], mode = PERSISTENT) {
  const { hostname, port } = new URL(member.zookeeperUrl);
  const open = () => connect({ host: hostname, port, signal: AbortSignal.timeout(TIMEOUT_MS) });
  // After a slow first election, the port refuses sessions until it has noticed the leader.
  await until("the member opens sessions", async () => (await text(open().end("isro"))) === "rw");

  const socket = open();
  const chunks = socket[Symbol.asyncIterator]();
  const exchange = async (...fields) => {
    socket.write(encode(fields));
    let reply = Buffer.alloc(0);
    while (reply.length < 4 || reply.length < 4 + reply.readInt32BE()) {
      const { value, done } = await chunks.next();
      assert(!done, "the member closed the ZooKeeper connection");
      reply = Buffer.concat([reply, value]);
    }
    return reply;
  };
  try {
    // Protocol version, last zxid, timeout, session ID and password.
    await exchange(0, 0, 0, 3_600_000, 0, 0, "\0".repeat(16));
    for (const [xid, [path, data]] of Object.entries(dataByPath).entries()) {
      const reply = await exchange(xid + 1, CREATE, path, data, 1, ALL_PERMISSIONS, ...owner, mode);
      assert.equal(reply.readInt32BE(16), 0, `error code of creating ${path}`);
    }
  } finally {
    socket.destroy();
  }
}
