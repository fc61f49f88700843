// Just enough of conclave.v1.LockSession to take a lock.

import { connect } from "node:http2";
import { until } from "./cluster.js";

const varint = (number) => (number < 128 ? [number] : [(number & 127) | 128, ...varint(number >> 7)]);

/** Encodes a protobuf message, given as an object whose keys are field numbers. */
const protobuf = (message) =>
  Object.entries(message).flatMap(([field, value]) => {
    if (typeof value === "number") return [field << 3, ...varint(value)];
    const bytes = typeof value === "string" ? Buffer.from(value) : protobuf(value);
    return [(field << 3) | 2, ...varint(bytes.length), ...bytes];
  });

function grpcFrame(message) {
  const frame = Buffer.from([0, 0, 0, 0, 0, ...protobuf(message)]);
  frame.writeUInt32BE(frame.length - 5, 1);
  return frame;
}

/** Holds or waits for a lock, as Conclave's clients do, until the member stops. */
export async function lockAs(member, token, name, { host, pid, program }, value = "", permits = 1) {
  const ignore = () => {};
  const stream = connect(member.url, { rejectUnauthorized: false })
    .on("error", ignore)
    .request({ ":method": "POST", ":path": "/conclave.v1.LockSession/Run", "content-type": "application/grpc", token })
    .on("error", ignore);
  let responses = "";
  stream.on("data", (chunk) => {
    responses += chunk;
  });

  const open = { 2: 1, 3: 3_600_000, 4: 3_600_000 };
  const start = { 1: open, 3: { 1: host, 2: pid, 3: program } };
  const acquire = { 1: 1, 2: name, 3: value, 4: permits };
  stream.write(Buffer.concat([grpcFrame({ 1: start }), grpcFrame({ 4: acquire })]));
  await until(`the key of ${name} is queued`, () => responses.includes(`${name}/`));
}
