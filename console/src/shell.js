// The frame around every page: navigation, the cluster's status, and warnings that apply everywhere.

import { icon } from "./components/icon.js";
import { emptyState, notice, permissionDenied, statusLabel, whenLoaded } from "./components/layout.js";
import { otherMemberLinks } from "./components/member-links.js";
import { showBytes, showText } from "./components/text.js";
import { Code, call, hasCode, messageOf } from "./lib/api.js";
import { ClusterContext, clusterStatus, useCluster } from "./lib/cluster.js";
import { useDrafts } from "./lib/drafts.js";
import { html } from "./lib/html.js";
import { useQuery, useSilence } from "./lib/query.js";
import { link, useRoute } from "./lib/router.js";
import { setSession, useSession } from "./lib/session.js";
import { switchTheme } from "./lib/theme.js";
import { Timeline } from "./lib/timeline.js";
import { SECTIONS } from "./routes.js";
import { useErrorBoundary, useLayoutEffect, useRef, useState } from "./vendor/hooks.js";

/**
 * @typedef {import("./lib/cluster.js").Cluster} Cluster
 * @typedef {import("./routes.js").Section} Section
 */

/** @param {{info: Info}} props */
export function Shell({ info }) {
  const { visit, page, params } = useRoute();
  const [timeline] = useState(() => new Timeline());
  const load = async () => {
    const overview = await call("Overview");
    timeline.add(overview);
    return overview;
  };
  const query = useQuery("overview", load, { poll: true });
  const disconnected = useSilence(query.data) || query.error !== undefined;
  const cluster = query.data && { info, overview: query.data, timeline, disconnected };
  const section = SECTIONS.find(({ pages }) => Object.hasOwn(pages, page));
  const main = useRef(/** @type {HTMLElement | null} */ (null));
  useLayoutEffect(() => {
    document.title = `${section?.title ?? "Page not found"} · Conclave`;
    if (visit > 0) main.current?.focus({ preventScroll: true });
    document.querySelector(".sidebar [aria-current=page]")?.scrollIntoView({ block: "nearest", inline: "center" });
    scrollTo(0, 0);
  }, [visit]);
  return html`
    <div class="shell">
      <button class="skip" onClick=${() => main.current?.focus()}>Skip to content</button>
      <${Sidebar} current=${section} cluster=${cluster} />
      <main ref=${main} tabindex="-1">
        ${!cluster && whenLoaded(query, () => null)}
        ${
          cluster &&
          html`
          <${ClusterContext.Provider} value=${cluster}>
            ${availabilityNotice(cluster, page, query.error)}
            <${DraftNotices} />
            <${Page} key=${visit} section=${section} page=${page} params=${params} />
          <//>`
        }
      </main>
    </div>`;
}

/** @param {{section?: Section, page: string, params: Params}} props */
function Page({ section, page, params }) {
  const [error] = useErrorBoundary((thrown) => console.error(thrown));
  const { overview } = useCluster();
  const home = html`<a class="button" href=${link("overview")}>Go to the overview</a>`;
  if (error) return emptyState("warning", "This page could not be shown", messageOf(error), home);
  if (!section) return emptyState("search", "Page not found", "Check the address.", home);
  if (section.rootOnly && !overview.root) return permissionDenied();
  return html`<${section.pages[page]} params=${params} />`;
}

const DraftNotices = () =>
  useDrafts().map(({ href, name, original, fields }) => {
    const subject = html`<code>${showBytes(name)}${!original && showText(fields.name || "…")}</code>`;
    return notice("accent", html`Your draft of ${subject} is not saved. <a href=${href}>Continue editing</a>`);
  });

/** @param {{current?: Section, cluster?: Cluster}} props */
function Sidebar({ current, cluster }) {
  const session = useSession();
  const status = cluster && clusterStatus(cluster);
  const sections = SECTIONS.filter(({ rootOnly }) => !rootOnly || cluster?.overview.root);
  return html`
    <header class="sidebar">
      <a class="brand" href=${link("overview")}><img src="icon.svg" alt="" />Conclave</a>
      <nav aria-label="Sections">
        ${sections.map(
          ({ name, title }) => html`
          <a key=${name} href=${link(name)} aria-current=${name === current?.name && "page"}>${icon(name)}${title}</a>`,
        )}
      </nav>
      <div class="connection">
        <div role="status">${status && statusLabel(status.tone, status.title)}</div>
        ${cluster?.info.read_only && statusLabel("neutral", "Read-only")}
        ${cluster?.info.auth === false && statusLabel("warning", "Authentication is off")}
        ${location.protocol === "http:" && statusLabel("warning", "TLS is off")}
      </div>
      <div class="account">
        <span>${session ? showText(session.user) : "Anonymous"}</span>
        <button class="quiet" aria-label="Switch theme" title="Switch theme" onClick=${switchTheme}>${icon("theme")}</button>
        ${
          session &&
          html`
          <button class="quiet" aria-label="Log out" title="Log out" onClick=${() => setSession(null)}>${icon("logout")}</button>`
        }
      </div>
    </header>`;
}

/** @type {(cluster: Cluster, page: string, error: unknown) => Content} */
function availabilityNotice({ overview, disconnected }, page, error) {
  if (disconnected) {
    const links = (!error || hasCode(error, Code.unavailable)) && otherMemberLinks(overview);
    const text = error ? `${messageOf(error)}. Retrying.` : `${location.host} is slow to respond.`;
    return notice("bad", html`${showText(text)}${links}`);
  }
  return (
    !overview.leader &&
    page !== "overview" &&
    notice("warning", "The cluster has no leader. This member's data may be out of date, and changes will fail.")
  );
}
