// The findings of `conclavectl doctor`, each with its remedy.

import { badge, Card, errorNotice, statusLabel } from "../../components/layout.js";
import { LongText } from "../../components/long-text.js";
import { showText, withEscapes } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromText } from "../../lib/bytes.js";
import { memberName, useCluster } from "../../lib/cluster.js";
import { capitalize } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { useAction } from "../../lib/query.js";
import { useState } from "../../vendor/hooks.js";

/** The rules that read keys, and run only on request. */
const KEY_RULES = ["large-value", "hot-key"];

export function FindingsCard() {
  const { overview, disconnected } = useCluster();
  const [ofKeys, setOfKeys] = useState(/** @type {Finding[] | null} */ (null));
  const { busy, error, run } = useAction();
  const inspect = async () => {
    const { findings = [] } = await call("Overview", { inspect_keys: true });
    setOfKeys(findings.filter(({ rule }) => KEY_RULES.includes(rule)));
  };
  const findings = [...(overview.findings ?? []), ...(ofKeys ?? [])];
  const groups = Map.groupBy(findings, ({ severity, consequence, remedy }) => `${severity} ${consequence} ${remedy}`);
  const action =
    overview.root &&
    html`
    <button aria-disabled=${busy} onClick=${() => run(inspect)}>${busy ? "Checking…" : "Check keys too"}</button>`;
  const none = disconnected
    ? statusLabel("warning", "Unknown, because this member does not respond")
    : statusLabel("good", "No problems found");
  return html`
    <${Card} title="Findings" actions=${action}>
      ${errorNotice(error)}
      ${findings.length === 0 && html`<p class="padded">${none}</p>`}
      <ul class="findings">${[...groups.values()].map((group) => showGroup(group, overview))}</ul>
      ${ofKeys?.length === 0 && html`<footer class="muted">A sample of the keys has no large values or hot keys.</footer>`}
    <//>`;
}

/**
 * Shows findings that differ only in their evidence, such as the same problem on several members.
 * @type {(group: Finding[], overview: Overview) => Content}
 */
function showGroup(group, overview) {
  const { severity, consequence, remedy } = group[0];
  const names = overview.members.map(({ member }) => memberName(overview, member.ID));
  const headlines = group.map(({ evidence }) =>
    names.some((name) => evidence.startsWith(`${name} `)) ? evidence : capitalize(evidence),
  );
  const labels = { ERROR: badge("bad", "Error"), WARNING: badge("warning", "Warning"), NOTE: badge("neutral", "Note") };
  const steps = remedy
    .split("`")
    .map((part, index) =>
      index % 2 ? html`<code><${LongText} bytes=${fromText(part)} /></code>` : withEscapes(fromText(part), "line"),
    );
  return html`
    <li>
      ${labels[severity ?? "NOTE"]}
      <div>
        ${headlines.sort().map((headline) => html`<p><strong><${LongText} bytes=${fromText(headline)} /></strong></p>`)}
        <p class="muted">${showText(capitalize(consequence))}.</p>
        <p><span class="remedy">Remedy:</span> ${steps}</p>
      </div>
    </li>`;
}
