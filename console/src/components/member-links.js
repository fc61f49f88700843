// Links to the current page on the other members.

import { memberName } from "../lib/cluster.js";
import { html } from "../lib/html.js";
import { showText } from "./text.js";

/**
 * Returns the address at which a browser reaches a member, if it advertises one.
 * @param {MemberOverview} row
 */
export function memberOrigin({ member }) {
  const url = member.clientURLs?.find((text) => /^https?:/.test(text) && URL.canParse(text));
  return url && new URL(url).origin;
}

/** @type {(origin: string, label: string) => Content} */
export const memberLink = (origin, label) => html`<a href=${`${origin}/ui/${location.hash}`}>${showText(label)}</a>`;

/**
 * Returns a sentence with the links, or nothing if there is no other member.
 * @param {Overview} overview
 */
export function otherMemberLinks(overview) {
  const links = overview.members
    .filter(({ member }) => member.ID !== overview.header.member_id)
    .map((row) => ({ name: memberName(overview, row.member.ID), origin: memberOrigin(row) }))
    .sort((a, b) => a.name.localeCompare(b.name))
    .flatMap(({ name, origin }) => (origin ? [memberLink(origin, name)] : []));
  return links.length > 0 && html` Open this page on ${links.map((link, index) => [index > 0 && ", ", link])}.`;
}
