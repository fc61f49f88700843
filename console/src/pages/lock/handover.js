// Hands a lock to a waiter. The member only asks the clients to leave, so the page repeats its call until they have.

import { Dialog, Form, selectField } from "../../components/form.js";
import { notice } from "../../components/layout.js";
import { showText } from "../../components/text.js";
import { Code, call, hasCode, messageOf, TIMED_OUT_TEXT } from "../../lib/api.js";
import { fromText, prefixRange, toBase64, toEscapedText, toText } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";
import { useState } from "../../vendor/hooks.js";
import { clientProcess, lockNameOf } from "./cells.js";

const WAIT_MS = 60_000;
const REPEAT_MS = 100;

/** @typedef {{name: Bytes, holder: Candidate, successor: Candidate}} Handover */

/** @type {(entry: QueueEntry) => Candidate} */
const candidateOf = ({ key, client }) => ({ token: key.create_revision ?? "0", host: client?.host });

/** @param {Candidate} [candidate] */
const who = (candidate) => candidate?.host || `The client with token ${candidate?.token}`;

/** @param {Bytes} name */
const quoted = (name) => `"${toText(name) ?? toEscapedText(name)}"`;

/**
 * Says why a response is not the success of a handover.
 * @type {(handover: Handover, response: Responses["HandOver"], mayHaveAskedHolder: boolean) => string}
 */
function failureText({ name, holder, successor }, response, mayHaveAskedHolder) {
  const { outcome, others, reason } = response;
  if (outcome === "NOT_HELD") return `No client holds ${quoted(name)}`;
  if (outcome === "OTHER_HOLDER") return `${who(response.holder)} got the lock instead of ${who(successor)}`;
  if (outcome === "GRANTING") return `${who(successor)} is first in the queue, but has not been granted the lock yet`;
  if (outcome === "NO_SUCCESSOR" || outcome === "NO_WAITER")
    return `${who(successor)} left the queue; the holder ${mayHaveAskedHolder ? "may yet step down" : "was not asked"}`;
  if (outcome === "ASKED_WAITERS")
    return `${who(others?.[0])} was asked to leave the queue, but still waits; the holder was not asked`;
  if (mayHaveAskedHolder) return `${who(holder)} was asked, but still holds ${quoted(name)}; it may yet step down`;
  return `${who(others?.[0])} cannot be asked: ${reason}`;
}

/**
 * Returns the text of a success, or throws that of a failure.
 * @param {Handover} handover
 */
async function handOver(handover) {
  const { name, holder, successor } = handover;
  const request = { name: toBase64(name), successor_token: successor.token };
  const first = await call("HandOver", request);
  if (first.outcome === "DONE") return `${who(successor)} already holds ${quoted(name)}`;
  if (first.outcome !== "READY") throw new Error(failureText(handover, first, false));
  if (first.holder?.token !== holder.token)
    throw new Error(`The lock has passed to ${who(first.holder)} since this dialog opened; no client was asked`);

  let mayHaveAskedHolder = false;
  for (const deadline = Date.now() + WAIT_MS; ; await new Promise((resolve) => setTimeout(resolve, REPEAT_MS))) {
    const response = await call("HandOver", { ...request, holder_token: holder.token }).catch((error) => {
      if (!hasCode(error, Code.unavailable) && messageOf(error) !== TIMED_OUT_TEXT) throw error;
      if (Date.now() > deadline) throw new Error(`${messageOf(error)}; the holder may yet step down`);
    });
    mayHaveAskedHolder ||= !response || response.outcome === "ASKED_HOLDER";
    if (!response) continue;

    if (response.outcome === "DONE") return `${who(successor)} now holds ${quoted(name)}`;
    // CANNOT_ASK is not final, because a client that resumes its session or is just releasing causes it too.
    const isFinal = ["NO_SUCCESSOR", "OTHER_HOLDER"].includes(response.outcome);
    if (isFinal || Date.now() > deadline) throw new Error(failureText(handover, response, mayHaveAskedHolder));
  }
}

/** @param {{name: Bytes, queue: QueueEntry[], onDone: (text: string) => void, onClose: () => void}} props */
function HandoverDialog({ name, queue: [holder, ...waiters], onDone, onClose }) {
  const [isWaiting, setWaiting] = useState(false);
  /** @param {import("../../components/form.js").Fields} fields */
  const submit = async ({ position }) => {
    const handover = { name, holder: candidateOf(holder), successor: candidateOf(waiters[Number(position)]) };
    setWaiting(true);
    onDone(await handOver(handover).finally(() => setWaiting(false)));
  };
  /** @type {(entry: QueueEntry, position: number) => [string, string]} */
  const option = ({ key, client }, position) => [
    String(position),
    `${toEscapedText(fromText(client?.host || "Unknown host"))} (token ${key.create_revision})`,
  ];

  const refusal = html`
    <div class="form">
      ${notice("warning", showText(`No client waits for ${quoted(name)}; start a standby first`))}
      <div class="actions"><button onClick=${onClose}>Close</button></div>
    </div>`;
  const form = html`
    <${Form} action="Hand over lock" onSubmit=${submit} onCancel=${onClose}>
      <div><strong>Holder</strong>${holder.client ? clientProcess(holder.client) : html`<div>Unknown host</div>`}</div>
      ${selectField("Successor", "position", waiters.map(option))}
      <p>The holder stops its work, and then releases the lock. Waiters before the successor move to the end of the queue.</p>
      ${notice("warning", "There is no leader until the successor has started. Its health is not checked first.")}
      ${isWaiting && notice("accent", "Waiting for the successor, for up to a minute.")}
    <//>`;
  return html`<${Dialog} title="Hand over lock" onClose=${onClose}>${waiters.length > 0 ? form : refusal}<//>`;
}

/**
 * Returns the button for a lock's queue, and the view with the dialog or its result.
 * @param {Bytes} name
 * @param {() => void} refresh
 */
export function useHandover(name, refresh) {
  const { mayRead, mayWrite } = usePermissions();
  // The dialog keeps the queue for which it was opened, so that the user confirms one holder and one successor.
  const [{ queue, result }, setState] = useState(/** @type {{queue?: QueueEntry[], result?: string}} */ ({}));
  /** @param {string} text */
  const onDone = (text) => {
    setState({ result: text });
    refresh();
  };

  /** @param {LockEntry} [lock] */
  const button = (lock) => {
    const range = prefixRange(`${name}/`);
    const own = lock?.queue?.filter(({ key }) => lockNameOf(key, `${name}/`) === name) ?? [];
    const isExclusive = own.length > 0 && own[0] === lock?.queue?.[0] && lock.holders === "1" && !own[0].shared;
    const isOffered = isExclusive && mayRead(range) && mayWrite(range);
    return isOffered && html`<button onClick=${() => setState({ queue: own })}>Hand over</button>`;
  };
  const view = html`
    ${result && notice("good", showText(result))}
    ${queue && html`<${HandoverDialog} name=${name} queue=${queue} onDone=${onDone} onClose=${() => setState({})} />`}`;
  return { button, view };
}
