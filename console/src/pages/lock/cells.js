// Describes holders, for the list of locks and for a lock's page.

import { icon } from "../../components/icon.js";
import { keyLink, leaseLink, showBytes, showText, valuePreview } from "../../components/text.js";
import { fromBase64 } from "../../lib/bytes.js";
import { dateTime, duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { link } from "../../lib/router.js";

const reported = (text = "") => (text ? showText(text) : "unknown");

/** @param {Bytes} name */
export const lockLink = (name) =>
  html`<a class="entry mono" href=${link("lock", { name })}>${icon("locks")}${showBytes(name || "/")}</a>`;

/** @param {LockClient} client */
export const clientProcess = ({ program, host, pid, user }) => html`
  <div>${reported(program)} <span class="muted">on</span> ${reported(host)}</div>
  <div class="muted small">Process ${pid ?? "unknown"}${user && html`, user ${showText(user)}`}</div>`;

/** @param {ConsulLock} lock */
export const consulSession = ({ name, node, session, user }) => html`
  <div>${name ? showText(name) : "Unnamed"} <span class="muted">on</span> ${reported(node)}</div>
  <div class="muted small">${showText(session)}${user && html`, user ${showText(user)}`}</div>`;

/** @param {KeyEntry} key */
export const entryValue = ({ preview }) =>
  preview && html`<div class="fitted">${valuePreview(fromBase64(preview))}</div>`;

/**
 * Returns the name of a key's lock, at or below `prefix`. A lock key names its own lease, in hexadecimal or in decimal.
 * Any other key is ordinary data.
 * @param {KeyEntry} entry
 */
export function lockNameOf({ key, lease }, prefix = "") {
  if (!lease) return undefined;
  const names = [lease, BigInt(lease).toString(16), BigInt.asUintN(64, BigInt(lease)).toString(16)];
  const segments = fromBase64(key).split("/");
  const first = prefix.split("/").length - 1;
  const at = segments.findIndex(
    (text, index) => index >= first && names.includes(text.toLowerCase().replace(/^0+/, "")),
  );
  return at < 0 ? undefined : segments.slice(0, at).join("/");
}

/** @param {KeyEntry} entry */
export const isLockKey = (entry) => lockNameOf(entry) !== undefined;

/** @param {QueueEntry} entry */
export function owner({ key, client }) {
  if (isLockKey(key)) return html`${client && clientProcess(client)}${entryValue(key)}${leaseLink(key.lease)}`;
  const problem = key.lease ? "is not a lock key" : "has no lease";
  return html`The key ${keyLink(fromBase64(key.key))} ${problem}, and blocks the lock until it is deleted`;
}

/** @param {LockClient} [client] */
export const since = (client) =>
  client
    ? html`
      <div>${dateTime(client.since_unix_ms)}</div>
      <div class="muted small">for ${duration(Math.max(0, Date.now() - Number(client.since_unix_ms)))}</div>`
    : html`<span class="muted">unknown</span>`;
