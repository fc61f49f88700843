// Just enough of conclave.v1.LockSession to take a lock, and to hand it over.

import { connect } from "node:http2";
import { until } from "./cluster.js";

/** The field of LockSessionResponse with a request to leave. */
const LEAVE_FIELD = 6;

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

/** `options` are more fields of AcquireLock. Returns the stream, and the list of its responses' frames, which grows. */
async function acquire(member, token, name, { host, pid, program }, options) {
  const ignore = () => {};
  const stream = connect(member.url, { rejectUnauthorized: false })
    .on("error", ignore)
    .request({ ":method": "POST", ":path": "/conclave.v1.LockSession/Run", "content-type": "application/grpc", token })
    .on("error", ignore);
  const frames = [];
  let rest = Buffer.alloc(0);
  stream.on("data", (chunk) => {
    rest = Buffer.concat([rest, chunk]);
    while (rest.length >= 5 && rest.length >= 5 + rest.readUInt32BE(1)) {
      frames.push(rest.subarray(5, 5 + rest.readUInt32BE(1)));
      rest = rest.subarray(5 + frames.at(-1).length);
    }
  });

  const open = { 2: 1, 3: 3_600_000, 4: 3_600_000 };
  const start = { 1: open, 3: { 1: host, 2: pid, 3: program } };
  stream.write(Buffer.concat([grpcFrame({ 1: start }), grpcFrame({ 4: { 1: 1, 2: name, ...options } })]));
  await until(`the key of ${name} is queued`, () => frames.some((frame) => frame.includes(`${name}/`)));
  return { stream, frames };
}

/** Holds or waits for a lock, as Conclave's clients do, until the member stops. */
export const lockAs = (member, token, name, client, value = "", permits = 1) =>
  acquire(member, token, name, client, { 3: value, 4: permits });

/** Campaigns as a leader loop does. The test decides when it follows a request to leave. */
export async function leadAs(member, token, name, host) {
  const { stream, frames } = await acquire(member, token, name, { host, pid: 4121, program: "scheduler" }, { 9: 1 });
  // A member asks no client whose heartbeats have stopped.
  let number = 0;
  const heartbeats = setInterval(() => stream.write(grpcFrame({ 2: { 1: ++number } })), 250).unref();
  stream.on("close", () => clearInterval(heartbeats));
  return {
    isAsked: () => frames.some((frame) => frame[0] >> 3 === LEAVE_FIELD),
    leave: () => stream.write(grpcFrame({ 3: { 1: { 4: 1 } } })),
  };
}
