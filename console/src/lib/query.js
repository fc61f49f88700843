// Hooks that load data and run actions for a component.

import { useEffect, useState } from "../vendor/hooks.js";
import { call } from "./api.js";
import { useSession } from "./session.js";

export const POLL_INTERVAL_MS = 2000;
/** After a slow call, a gentle poll waits this many times as long, so that an open tab takes little of a member's time. */
const GENTLE_PAUSE_FACTOR = 10;
const MAX_POLL_INTERVAL_MS = 30_000;
const MAX_SILENCE_MS = 4 * POLL_INTERVAL_MS;

/** @typedef {{poll?: boolean | "gently", anonymous?: boolean}} QueryOptions */

/**
 * `reload` keeps the previous `data` until it succeeds. `invalidate` drops it at once, for a page that has changed it.
 * @template T
 * @typedef {{data?: T, error?: unknown, reload: () => void, invalidate: () => void}} Query
 */

/**
 * Runs `load` whenever `subject` or the login changes. A hidden tab does not poll.
 * @template T
 * @param {string} subject Identifies the data that `load` returns.
 * @param {() => Promise<T>} load
 * @param {QueryOptions} [options]
 * @returns {Query<T>}
 */
export function useQuery(subject, load, { poll = false, anonymous = false } = {}) {
  const [invalidations, setInvalidations] = useState(0);
  const id = `${invalidations} ${subject}`;
  const [result, setResult] = useState(/** @type {{id: string, data?: T, error?: unknown}} */ ({ id }));
  const [reloads, setReloads] = useState(0);
  const session = useSession();
  useEffect(() => {
    if (session?.expired && !anonymous) return;
    let active = true;
    let timer = 0;
    const refreshIfVisible = () => {
      if (document.hidden) timer = setTimeout(refreshIfVisible, POLL_INTERVAL_MS);
      else refresh();
    };
    const refresh = async () => {
      const started = performance.now();
      const outcome = await load().then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      if (!active) return;
      setResult((previous) => ({ id, data: previous.id === id ? previous.data : undefined, ...outcome }));
      const pause = poll === "gently" ? GENTLE_PAUSE_FACTOR * (performance.now() - started) : 0;
      if (poll) timer = setTimeout(refreshIfVisible, Math.min(MAX_POLL_INTERVAL_MS, Math.max(POLL_INTERVAL_MS, pause)));
    };
    refresh();
    return () => {
      active = false;
      clearTimeout(timer);
    };
  }, [id, reloads, session?.token, session?.expired]);
  return {
    ...(result.id === id && result),
    reload: () => setReloads((count) => count + 1),
    invalidate: () => setInvalidations((count) => count + 1),
  };
}

/**
 * @template {keyof Responses} Method
 * @param {Method} method
 * @param {object} request
 * @param {QueryOptions} [options]
 */
export const useCall = (method, request, options) =>
  useQuery(method + JSON.stringify(request), () => call(method, request), options);

export function useHidden() {
  const [hidden, setHidden] = useState(document.hidden);
  useEffect(() => {
    const update = () => setHidden(document.hidden);
    document.addEventListener("visibilitychange", update);
    return () => document.removeEventListener("visibilitychange", update);
  }, []);
  return hidden;
}

/**
 * Returns whether polling has long brought nothing newer than `data`. A frozen member's calls take much longer to fail.
 * @param {unknown} data
 */
export function useSilence(data) {
  const [isSilent, setSilent] = useState(false);
  const isPaused = [useHidden(), useSession()?.expired].some(Boolean);
  useEffect(() => {
    setSilent(false);
    if (isPaused) return;
    const timer = setTimeout(() => setSilent(true), MAX_SILENCE_MS);
    return () => clearTimeout(timer);
  }, [data, isPaused]);
  return isSilent;
}

/** Tracks the progress and the error of one action at a time. */
export function useAction() {
  const [state, setState] = useState(/** @type {{busy?: boolean, error?: unknown}} */ ({}));
  /** @param {() => unknown} action */
  const run = async (action) => {
    if (state.busy) return;
    setState({ busy: true });
    try {
      await action();
      setState({});
    } catch (error) {
      setState({ error });
    }
  };
  return { ...state, run, reset: () => setState({}) };
}
