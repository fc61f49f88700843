// Keeps unsaved edits while the user visits other pages or logs in again. They may hold secrets, so they stay in memory,
// and the browser asks before it closes or reloads the tab.

import { useLayoutEffect, useState } from "../vendor/hooks.js";
import { getSession } from "./session.js";

/**
 * @typedef {object} Draft
 * @property {string} href The page that edits it.
 * @property {Bytes} name The key or path. For a new entry, its parent.
 * @property {Stored} [original]
 * @property {import("./editable.js").Editable} editable
 * @property {Record<string, string>} fields
 */

/** @type {(Draft & {user?: string})[]} */
let drafts = [];
const changes = new EventTarget();

/** While authentication is off, drafts have no owner. */
function ownDrafts() {
  const session = getSession();
  return drafts.filter(({ user }) => !user || !session || user === session.user);
}

/** @param {string} href */
export const findDraft = (href) => ownDrafts().find((draft) => draft.href === href);

/** @param {Draft & {user?: string}} draft */
function putDraftAside(draft) {
  drafts.push(draft);
  changes.dispatchEvent(new Event("change"));
}

/** @param {Draft} [draft] */
function removeDraft(draft) {
  drafts = drafts.filter((other) => other !== draft);
  changes.dispatchEvent(new Event("change"));
}

/** Returns the user's drafts that no editor has open. */
export function useDrafts() {
  const [own, setOwn] = useState(ownDrafts);
  useLayoutEffect(() => {
    const update = () => setOwn(ownDrafts());
    update();
    changes.addEventListener("change", update);
    return () => changes.removeEventListener("change", update);
  }, []);
  return own;
}

/**
 * Takes over the page's earlier draft, and puts `unsaved` aside when the editor closes. Returns a function that drops it.
 * @type {(href: string, unsaved?: Draft) => () => void}
 */
export function useDraftKeeper(href, unsaved) {
  const [kept] = useState(() => ({ user: getSession()?.user, unsaved, isDropped: false }));
  kept.unsaved = unsaved;
  useLayoutEffect(() => {
    removeDraft(findDraft(href));
    const warn = (/** @type {Event} */ event) => kept.unsaved && event.preventDefault();
    addEventListener("beforeunload", warn);
    return () => {
      removeEventListener("beforeunload", warn);
      if (kept.unsaved && !kept.isDropped) putDraftAside({ ...kept.unsaved, user: kept.user });
    };
  }, []);
  return () => {
    kept.isDropped = true;
    // A save may complete after the user has left the page. If the user has edited the draft again since then, it stays.
    const draft = findDraft(href);
    if (draft?.editable === kept.unsaved?.editable && draft?.fields === kept.unsaved?.fields) removeDraft(draft);
  };
}

addEventListener("beforeunload", (event) => drafts.length > 0 && event.preventDefault());
