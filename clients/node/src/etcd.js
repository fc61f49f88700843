// The methods of etcd.proto, with their types. A 64-bit integer is a decimal string.

import { join } from "node:path";
import { loadSync } from "@grpc/proto-loader";

/** @import { MethodDefinition, ServiceDefinition } from "@grpc/grpc-js" */

/**
 * @typedef {{ key: Buffer, create_revision: string, lease: string }} KeyValue
 * @typedef {{ key: Buffer, range_end: Buffer }} Keys
 * @typedef {Keys & { sort_order: number, sort_target: number, max_create_revision: string }} RangeRequest
 */

export const SORT_ASCENDING = 1;
export const SORT_BY_CREATION = 2;
export const FILTER_OUT_PUTS = 0;

const definitions = loadSync(join(import.meta.dirname, "etcd.proto"), {
  keepCase: true,
  longs: String,
  defaults: true,
});
const service = (/** @type {string} */ name) => /** @type {ServiceDefinition} */ (definitions[`etcdserverpb.${name}`]);

/** @type {MethodDefinition<{ name: string, password: string }, { token: string }>} */
export const AUTHENTICATE = service("Auth").Authenticate;
/** @type {MethodDefinition<RangeRequest, { kvs: KeyValue[] }>} */
export const RANGE = service("KV").Range;
/** @type {MethodDefinition<{ key: Buffer, value: Buffer, lease: string }, unknown>} */
export const PUT = service("KV").Put;
/** @type {MethodDefinition<{ TTL: number, ID?: string }, { ID: string }>} */
export const GRANT = service("Lease").LeaseGrant;
/** @type {MethodDefinition<{ ID: string }, unknown>} */
export const REVOKE = service("Lease").LeaseRevoke;
/** @type {MethodDefinition<{ ID: string }, { TTL: string }>} */
export const KEEP_ALIVE = service("Lease").LeaseKeepAlive;
/** @type {MethodDefinition<{ ID: string }, { TTL: string, grantedTTL: string }>} */
export const TIME_TO_LIVE = service("Lease").LeaseTimeToLive;
/** @type {MethodDefinition<{ create_request: Keys & { filters: number[] } }, { canceled: boolean }>} */
export const WATCH = service("Watch").Watch;
