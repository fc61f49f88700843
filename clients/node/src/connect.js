// Makes a client from the variables of etcdctl. An empty variable counts as unset.

import { readFileSync } from "node:fs";
import { isIP } from "node:net";
import { checkServerIdentity } from "node:tls";
import { Client as Channel, credentials } from "@grpc/grpc-js";
import { Client } from "./client.js";
import { messageOf } from "./errors.js";
import { Member } from "./member.js";

/** @typedef {Readonly<Record<string, string | undefined>>} Variables */

const ENDPOINT = /^(?:(?<scheme>https?):\/\/)?(?<address>(?:\[(?<ipv6>[\w:.]+)\]|(?<name>[\w.-]+)):\d+)\/?$/;
const CHANNEL_OPTIONS = {
  // Without pings, a watch never learns that the member's machine is gone.
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 5_000,
  // A new channel must not inherit the failed connection of the one that it replaces.
  "grpc.use_local_subchannel_pool": 1,
  // A proxy in the environment is meant for the web, and the members are not there.
  "grpc.enable_http_proxy": 0,
  // Otherwise each channel waits for a TXT record.
  "grpc.service_config_disable_resolution": 1,
};

/** @type {typeof import("../index.d.ts").connect} */
export const connect = (variables = process.env) => {
  const user = userOf(variables);
  const endpoints = (variables.ETCDCTL_ENDPOINTS || "127.0.0.1:2379").split(",");
  const members = endpoints.map((endpoint) => memberAt(endpoint.trim(), variables));
  return new Client(members, user);
};

/** @param {Variables} variables */
function userOf({ ETCDCTL_USER: user, ETCDCTL_PASSWORD: password }) {
  if (!user) return undefined;
  if (password) return { name: user, password };

  const colon = user.indexOf(":");
  if (colon < 1) throw new Error("ETCDCTL_USER must be NAME:PASSWORD, unless ETCDCTL_PASSWORD is set");
  return { name: user.slice(0, colon), password: user.slice(colon + 1) };
}

/**
 * @param {string} endpoint
 * @param {Variables} variables
 */
function memberAt(endpoint, variables) {
  const parts = ENDPOINT.exec(endpoint)?.groups;
  if (!parts) {
    throw new Error(`ETCDCTL_ENDPOINTS has ${JSON.stringify(endpoint)}, which is not [http[s]://]HOST:PORT`);
  }

  const { scheme, address, ipv6, name } = parts;
  const hasTlsFile = variables.ETCDCTL_CACERT || variables.ETCDCTL_CERT || variables.ETCDCTL_KEY;
  const usesTls = scheme ? scheme === "https" : hasTlsFile;
  return new Member(address, () =>
    usesTls
      ? tlsChannel(address, ipv6 ?? name, variables)
      : new Channel(`dns:${address}`, credentials.createInsecure(), CHANNEL_OPTIONS),
  );
}

/**
 * @param {string} address
 * @param {string} host The name or IP address that the member's certificate must have.
 * @param {Variables} variables
 */
function tlsChannel(address, host, variables) {
  if (!variables.ETCDCTL_CERT !== !variables.ETCDCTL_KEY) {
    throw new Error("ETCDCTL_CERT and ETCDCTL_KEY must be set together");
  }

  const [authority, key, certificate] = ["ETCDCTL_CACERT", "ETCDCTL_KEY", "ETCDCTL_CERT"].map((variable) =>
    readPem(variable, variables[variable]),
  );
  const tls = credentials.createSsl(authority, key, certificate, {
    checkServerIdentity: (_serverName, presented) => checkServerIdentity(host, presented),
  });
  // gRPC sends the host as the TLS server name, and Node.js refuses an IP address there.
  const serverName = isIP(host) ? { "grpc.ssl_target_name_override": "ip-address.invalid" } : {};
  return new Channel(`dns:${address}`, tls, { ...CHANNEL_OPTIONS, ...serverName });
}

/**
 * @param {string} variable
 * @param {string | undefined} path
 */
function readPem(variable, path) {
  if (!path) return null;
  try {
    const content = readFileSync(path);
    if (!content.includes("-----BEGIN ")) throw new Error(`${path} is not in PEM format`);
    return content;
  } catch (cause) {
    throw new Error(`cannot read ${variable}: ${messageOf(cause)}`, { cause });
  }
}
