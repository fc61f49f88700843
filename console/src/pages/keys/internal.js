// Warns about keys in which the members keep their own records.

import { notice } from "../../components/layout.js";

/** These are defined in `keys.rs` and `consul_records.rs` of `crates/registry`. */
const INTERNAL_PREFIXES = [
  "/consul/~state/",
  "conclave/registry/",
  "conclave/heartbeats/",
  "conclave/absent/",
  "conclave/services/",
  "conclave/checks/",
];

const warning = () =>
  notice(
    "warning",
    "Conclave keeps internal records here. Changing them can break services, or Consul's locks and flags.",
  );

/** @param {Bytes} key */
export const internalKeyWarning = (key) => INTERNAL_PREFIXES.some((internal) => key.startsWith(internal)) && warning();

/** @param {Bytes} prefix */
export const internalPrefixWarning = (prefix) =>
  INTERNAL_PREFIXES.some((internal) => prefix.startsWith(internal) || internal.startsWith(prefix)) && warning();
