// Lists the services of the registry.

import { icon } from "../../components/icon.js";
import { badge, Card, command, emptyState, meter, pageHeader, whenLoaded } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { showBytes, showText } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromBase64, fromText, toText } from "../../lib/bytes.js";
import { useCluster, useMemberClock } from "../../lib/cluster.js";
import { count, duration, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { useQuery } from "../../lib/query.js";
import { link } from "../../lib/router.js";
import { endingsCard, endingTone, RECENT_MS, useEndings } from "../timeline/endings.js";
import { filterBar, isFiltered, loadMatches, noMatch, StaleNotice, TONES } from "./filter.js";

/** @param {ServiceSummary} service */
function healthCounts({ passing = 0, warning = 0, starting = 0, critical = 0, maintenance = 0 }) {
  /** @type {[InstanceState, number][]} */
  const counts = [
    ["PASSING", passing],
    ["WARNING", warning],
    ["STARTING", starting],
    ["CRITICAL", critical],
    ["MAINTENANCE", maintenance],
  ];
  return counts.filter(([, amount]) => amount > 0);
}

/** @param {Params} params */
const loadServices = (params) =>
  loadMatches(
    params,
    (request) => call("ListServices", request).then((page) => ({ rows: page.services, next: page.next_page_token })),
    (service) => ({ texts: [service.name], states: healthCounts(service).map(([health]) => health) }),
  );

/** @param {{params: Params}} props */
export function ServicesPage({ params }) {
  const query = useQuery("services", () => loadServices(params), { poll: true });
  const search = toText(params.search ?? "")?.toLowerCase() ?? "";
  const endings = useEndings({ service: true }).filter(({ name }) =>
    toText(fromBase64(name))?.toLowerCase().includes(search),
  );
  const now = useMemberClock()();
  /**
   * An instance that has crashed is soon in no count.
   * @param {string} service
   */
  const recentLoss = (service) => {
    const { last_end, last_ending } = endings.find(({ name }) => fromBase64(name) === fromText(service)) ?? {};
    const ageMs = now - Number(last_end?.member_time_ms ?? last_end?.time_ms);
    const tone = endingTone(last_ending);
    return ageMs < RECENT_MS && tone !== "neutral" && badge(tone, `Lost an instance ${duration(ageMs)} ago`);
  };
  const none = useCluster().overview.root
    ? emptyState(
        "services",
        "No services",
        "A service appears here once it has an instance:",
        command("conclavectl service register web 10.0.0.5:8080"),
      )
    : emptyState("services", "No services that you may read", "Others may exist. Ask an administrator for access.");
  return html`
    ${pageHeader("Services", "Passing and warning instances are healthy. They get traffic unless their weight is 0.")}
    <${StaleNotice} />
    <${Card}>
      ${filterBar("services", params, "Search service names")}
      ${whenLoaded(query, ({ rows, next }) => [
        rows.length > 0 ? serviceTable(rows, params, recentLoss) : isFiltered(params) ? noMatch(next) : none,
        pager("services", params, next),
      ])}
    <//>
    ${!params.health && endingsCard(endings, "Services that lost an instance", serviceLink)}`;
}

/** @param {Bytes} name */
const serviceLink = (name) =>
  html`<a class="entry" href=${link("service", { name })}>${icon("services")}${showBytes(name)}</a>`;

/** @type {(services: ServiceSummary[], params: Params, recentLoss: (name: string) => Content) => Content} */
function serviceTable(services, params, recentLoss) {
  const rows = services.map((service) => {
    const { name, passing = 0, warning = 0 } = service;
    const counts = healthCounts(service);
    const total = counts.reduce((sum, [, amount]) => sum + amount, 0);
    /** @type {[Tone, number][]} */
    const shares = counts.map(([health, amount]) => [TONES[health], amount / total]);
    const badges = counts.map(([health, amount]) => badge(TONES[health], `${count(amount)} ${health.toLowerCase()}`));
    return {
      name,
      href: link("service", { name: fromText(name), health: params.health }),
      healthy: passing + warning,
      total,
      shares,
      badges,
    };
  });
  return table(rows, (row) => row.name, [
    {
      title: "Service",
      cell: (row) => html`<a class="entry" href=${row.href}>${icon("services")}${showText(row.name)}</a>`,
    },
    {
      title: "Health",
      kind: "wide",
      cell: (row) => html`<div class="badges">${row.badges}${recentLoss(row.name)}</div>`,
    },
    {
      title: "Healthy instances",
      kind: "wide",
      cell: (row) => html`${count(row.healthy)} of ${plural(row.total, "instance")}${meter(...row.shares)}`,
    },
  ]);
}
