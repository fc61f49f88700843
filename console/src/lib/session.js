// The login of this tab. Its token is kept in session storage, so the browser never sends it unasked.

import { useEffect, useLayoutEffect, useState } from "../vendor/hooks.js";

/** @typedef {{user: string, token: string, expired?: boolean}} Session */

/** A proxy may serve several clusters under different paths of one origin. */
const STORAGE_KEY = `conclave-session:${location.pathname}`;
const IDLE_LOGOUT_MS = 30 * 60_000;
const changes = new EventTarget();
let isRenewing = false;

/** @returns {Session | null} */
export const getSession = () => JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "null");

/** @param {Session | null} session */
export function setSession(session) {
  if (session?.expired && isRenewing) return;
  if (session) sessionStorage.setItem(STORAGE_KEY, JSON.stringify(session));
  else sessionStorage.removeItem(STORAGE_KEY);
  changes.dispatchEvent(new Event("change"));
}

/**
 * Runs `renew`, which invalidates the token and logs in again. Calls that fail meanwhile do not mark the login as expired.
 * @param {() => Promise<void>} renew
 */
export async function renewSession(renew) {
  isRenewing = true;
  try {
    await renew();
  } finally {
    isRenewing = false;
  }
}

export function useSession() {
  const [session, update] = useState(getSession);
  useLayoutEffect(() => {
    const listener = () => update(getSession());
    changes.addEventListener("change", listener);
    return () => changes.removeEventListener("change", listener);
  }, []);
  return session;
}

/** Polling keeps a token valid, so an unattended page has to log out by itself. */
export function useIdleLogout() {
  useEffect(() => {
    // Timers stop while a computer sleeps, so this compares clock times.
    let lastInput = Date.now();
    const check = () => Date.now() - lastInput > IDLE_LOGOUT_MS && setSession(null);
    const onInput = () => {
      check();
      lastInput = Date.now();
    };
    const timer = setInterval(check, 10_000);
    const listeners = new AbortController();
    for (const type of ["pointerdown", "keydown", "wheel"])
      addEventListener(type, onInput, { signal: listeners.signal });
    return () => {
      clearInterval(timer);
      listeners.abort();
    };
  }, []);
}
