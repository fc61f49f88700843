// The building blocks of a page.

import { Code, hasCode, messageOf } from "../lib/api.js";
import { html } from "../lib/html.js";
import { link } from "../lib/router.js";
import { icon } from "./icon.js";
import { showText } from "./text.js";

/** @type {(title: Content, description: Content, actions?: Content) => Content} */
export const pageHeader = (title, description, actions) => html`
  <header class="page-header">
    <div><h1>${title}</h1><div class="muted">${description}</div></div>
    <div class="actions">${actions}</div>
  </header>`;

/** @param {{title?: Content, actions?: Content, children: Content}} props */
export const Card = ({ title, actions, children }) => html`
  <section class="card">
    ${title && html`<header><h2>${title}</h2><div class="actions">${actions}</div></header>`}
    ${children}
  </section>`;

/** @type {(tone: Tone, text: Content) => Content} */
export const badge = (tone, text) => html`<span class="badge ${tone}">${text}</span>`;

/** @type {(tone: Tone, text: Content) => Content} */
export const statusLabel = (tone, text) => html`<span class="status-label ${tone}">${icon(tone)}${text}</span>`;

/** @type {(tone: Tone, text: Content) => Content} */
export const notice = (tone, text) =>
  html`<div class="notice ${tone}" role=${tone === "bad" ? "alert" : "status"}>${icon(tone)}<div>${text}</div></div>`;

/** @type {(name: import("./icon.js").IconName, title: string, hint: Content, extra?: Content) => Content} */
export const emptyState = (name, title, hint, extra) =>
  html`<div class="empty">${icon(name)}<strong>${title}</strong><p>${hint}</p>${extra}</div>`;

/** @param {string} line */
export const command = (line) => html`<code class="command">${line}</code>`;

/** @param {Record<string, Content>} entries */
export const facts = (entries) => html`
  <dl class="facts card">
    ${Object.entries(entries).map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}
  </dl>`;

/**
 * Draws shares from 0 to 1. The text beside it must give the same information.
 * @param {[Tone, number][]} shares
 */
export const meter = (...shares) => html`
  <span class="meter">
    ${shares.map(([tone, share]) => share > 0 && html`<span class=${tone} style=${{ width: `${share * 100}%` }} />`)}
  </span>`;

/** @param {{label: Content, href: string}[]} steps */
export const breadcrumbs = (steps) => html`
  <nav class="breadcrumbs" aria-label="Path">${steps.map(({ label, href }) => html`<a href=${href}>${label}</a>`)}</nav>`;

/** @type {(page: string, params: Params, views: Record<string, string | undefined>) => Content} */
export const viewTabs = (page, params, views) => html`
  <nav class="tabs" aria-label="Views">
    ${Object.entries(views).map(
      ([label, view]) => html`
      <a href=${link(page, { ...params, view })} aria-current=${view === params.view}>${label}</a>`,
    )}
  </nav>`;

/** @param {unknown} error */
export const errorNotice = (error) => error !== undefined && notice("bad", showText(messageOf(error)));

export const permissionDenied = () =>
  emptyState(
    "locks",
    "Permission denied",
    "Your roles do not allow this. Ask an administrator, or log in as another user.",
  );

/**
 * Shows a query's data, its error, or that it is loading.
 * @template T
 * @param {import("../lib/query.js").Query<T>} query
 * @param {(data: T) => Content} show
 */
export function whenLoaded({ data, error, reload }, show) {
  if (hasCode(error, Code.permissionDenied) && messageOf(error) === "Permission denied") return permissionDenied();
  if (data !== undefined) return html`${errorNotice(error)}${show(data)}`;
  if (error === undefined) return html`<div class="empty loading" aria-busy="true">Loading…</div>`;
  return emptyState(
    "warning",
    "This could not be loaded",
    showText(messageOf(error)),
    html`<button onClick=${reload}>Try again</button>`,
  );
}
