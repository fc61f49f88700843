// Finds leases by their ID, or by the name of an attached key.

import { emptyState, whenLoaded } from "../components/layout.js";
import { pager, table } from "../components/table.js";
import { keyLink, leaseLink } from "../components/text.js";
import { call } from "../lib/api.js";
import { fromBase64, toBase64 } from "../lib/bytes.js";
import { html } from "../lib/html.js";
import { useQuery } from "../lib/query.js";

/** The member refuses to search inside names for a longer text. */
const MAX_CONTAINED_BYTES = 256;
const KEYS_PER_CALL = 100;
/** A page makes at most this many calls to get past keys that have no lease. */
const SEARCH_CALLS = 10;

/**
 * Reads a hexadecimal ID. A negative one may have a sign, or be in two's complement.
 * @param {string} text
 * @returns {Int64 | undefined}
 */
export function parseLeaseId(text) {
  const match = /^(-?)(?:0x)?0*([1-9a-f][0-9a-f]{0,15})$/i.exec(text.trim());
  return match ? String(BigInt.asIntN(64, BigInt(`0x${match[2]}`) * (match[1] ? -1n : 1n))) : undefined;
}

/**
 * Tries the text as a hexadecimal ID, and as a decimal one, which JSON output has.
 * @param {string} text
 */
async function findById(text) {
  const decimal = /^\s*-?[1-9]\d{0,18}\s*$/.test(text) ? parseLeaseId(BigInt(text).toString(16)) : undefined;
  const ids = [...new Set([parseLeaseId(text), decimal])].filter(Boolean);
  const responses = await Promise.all(ids.map((id) => call("ListLeases", { id })));
  return responses.flatMap(({ leases = [] }) => leases.map(({ id, keys }) => ({ lease: id, key: keys?.[0] })));
}

/**
 * Looks up a full name, which a search among many keys might reach only on a later page.
 * @param {Base64} key
 */
async function findByKey(key) {
  const { entries = [] } = await call("ListKeys", { prefix: key, limit: 1 });
  return entries.filter((entry) => entry.key === key && entry.lease);
}

/** @param {Params} params */
async function search({ search = "", from = "" }) {
  const text = toBase64(search);
  const exact = from ? [] : (await Promise.all([findById(search), findByKey(text)])).flat();

  const request = { [search.length > MAX_CONTAINED_BYTES ? "prefix" : "contains"]: text, limit: KEYS_PER_CALL };
  /** @type {KeyEntry[]} */
  let leased = [];
  let next = toBase64(from);
  for (let calls = 0; calls < SEARCH_CALLS && leased.length === 0; calls++) {
    const page = await call("ListKeys", { ...request, from: next });
    leased = (page.entries ?? []).filter(({ key, lease }) => lease && !exact.some((found) => found.key === key));
    next = page.next ?? "";
    if (!next || exact.length > 0) break;
  }
  return { found: [...exact, ...leased], next: fromBase64(next) };
}

/** @param {{params: Params}} props */
export function LeaseSearch({ params }) {
  const query = useQuery(JSON.stringify(params), () => search(params));
  return whenLoaded(query, ({ found, next }) => [
    found.length > 0
      ? table(found, ({ lease, key }) => `${lease} ${key}`, [
          { title: "Lease", cell: ({ lease }) => leaseLink(lease) },
          {
            title: "Key",
            kind: "wide",
            cell: ({ key }) => (key ? keyLink(fromBase64(key)) : html`<span class="muted">No keys</span>`),
          },
        ])
      : emptyState(
          "leases",
          next || params.from ? "No lease found on this page" : "No lease found",
          "This finds a lease by its whole ID, or by any part of a key's name, if you may read its keys.",
        ),
    pager("leases", params, next, next && "More keys remain to be searched."),
  ]);
}
