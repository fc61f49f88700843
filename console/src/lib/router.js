// Keeps the current page and its parameters in the URL's fragment, so that every view has a link.

import { useLayoutEffect, useState } from "../vendor/hooks.js";
import { fromHex, toHex } from "./bytes.js";

/** @type {(page: string, params?: Params) => string} */
export function link(page, params = {}) {
  const pairs = Object.entries(params).flatMap(([name, value]) =>
    value === undefined ? [] : `${name}=${value.replace(/[^\w./:~-]/g, (byte) => `%${toHex(byte)}`)}`,
  );
  return `#/${page}${pairs.length > 0 ? "?" : ""}${pairs.join("&")}`;
}

/**
 * Opens a page afresh, even if it is the current one, as it is when a search is repeated.
 * @type {(page: string, params?: Params) => void}
 */
export function navigate(page, params) {
  const hash = link(page, params);
  if (hash === location.hash) dispatchEvent(new Event("hashchange"));
  else location.hash = hash;
}

export function useRoute() {
  const [{ hash, visit }, setRoute] = useState({ hash: location.hash, visit: 0 });
  useLayoutEffect(() => {
    const update = () => setRoute((last) => ({ hash: location.hash, visit: last.visit + 1 }));
    addEventListener("hashchange", update);
    return () => removeEventListener("hashchange", update);
  }, []);
  /** @type {Params} */
  const params = {};
  for (const [, name, value] of hash.matchAll(/[?&](\w+)=([^&]*)/g)) {
    params[name] = value.replace(/%([0-9a-f]{2})/gi, (_, hex) => fromHex(hex));
  }
  return { visit, page: hash.slice(2).split("?")[0] || "overview", params };
}
