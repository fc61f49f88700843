// A line chart of recent samples, and the same data as a table.

import { clockTime, duration } from "../lib/format.js";
import { html } from "../lib/html.js";
import { useState } from "../vendor/hooks.js";
import { table } from "./table.js";

/**
 * @typedef {import("../lib/timeline.js").Sample} Sample
 * @typedef {{label: string, measure: import("../lib/timeline.js").Measure}} Series
 * @typedef {{title: string, series: Series[], format: (value: number) => string}} ChartSpec
 */

const MIN_SPAN_MS = 30_000;
/** Samples that are further apart are not joined. */
const MAX_GAP_MS = 15_000;
const TABLE_ROWS = 15;

/** @type {(spec: ChartSpec, value?: number) => string} */
const reading = (spec, value) => (value === undefined ? "–" : spec.format(value));

/** @param {{spec: ChartSpec, samples: Sample[]}} props */
export function Chart({ spec, samples }) {
  const [pointer, setPointer] = useState(/** @type {number | null} */ (null));
  const end = samples.at(-1)?.time ?? 0;
  const span = Math.max(MIN_SPAN_MS, end - (samples.at(0)?.time ?? 0));
  const top = axisMaximum(samples.flatMap((sample) => spec.series.map(({ measure }) => sample[measure] ?? 0)));
  const x = (/** @type {Sample} */ sample) => 100 - (100 * (end - sample.time)) / span;
  const pointed = pointer === null ? undefined : samples.find((sample) => x(sample) >= pointer);
  /** @param {PointerEvent & {currentTarget: Element}} event */
  const point = (event) => setPointer((100 * event.offsetX) / event.currentTarget.clientWidth);
  /** @type {(series: Series, index: number) => Content} */
  const draw = ({ measure }, index) =>
    unbrokenRuns(samples.filter((sample) => sample[measure] !== undefined)).map((run) => {
      const line = `M${run.map((sample) => `${x(sample)} ${100 - (100 * (sample[measure] ?? 0)) / top}`).join("L")}h0`;
      return html`<g class="series-${index}"><path class="area" d="${line}V100H${x(run[0])}z" /><path d=${line} /></g>`;
    });
  return html`
    <figure class="chart">
      <figcaption>${spec.title}</figcaption>
      <div class="legend">
        ${spec.series.map(
          ({ label, measure }, index) => html`
          <div class="series-${index}">
            <strong>${reading(spec, (pointed ?? samples.at(-1))?.[measure])}</strong><span>${label}</span>
          </div>`,
        )}
      </div>
      <div class="axis">${spec.format(top)}</div>
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true"
        onPointerMove=${point} onPointerLeave=${() => setPointer(null)}>
        <path class="grid" d="M0 0H100M0 50H100M0 100H100${pointed ? `M${x(pointed)} 0V100` : ""}" />
        ${spec.series.map(draw)}
      </svg>
      <div class="axis"><span>${duration(span)} ago</span><span>${pointed ? clockTime(pointed.time) : "now"}</span></div>
    </figure>`;
}

/** @type {(specs: ChartSpec[], samples: Sample[]) => Content} */
export const chartTable = (specs, samples) =>
  table(samples.slice(-TABLE_ROWS).reverse(), (sample) => String(sample.time), [
    { title: "Time", cell: (sample) => clockTime(sample.time) },
    ...specs.flatMap((spec) =>
      spec.series.map(({ label, measure }) => ({
        title: `${spec.title}: ${label}`,
        cell: (/** @type {Sample} */ sample) => reading(spec, sample[measure]),
      })),
    ),
  ]);

/** @param {number[]} values */
function axisMaximum(values) {
  const highest = Math.max(0, ...values) * 1.05 || 1;
  const magnitude = 10 ** Math.floor(Math.log10(highest));
  return Math.ceil(highest / magnitude) * magnitude;
}

/** @param {Sample[]} samples */
function unbrokenRuns(samples) {
  /** @type {Sample[][]} */
  const runs = [];
  for (const [index, sample] of samples.entries()) {
    if (index === 0 || sample.time - samples[index - 1].time > MAX_GAP_MS) runs.push([]);
    runs.at(-1)?.push(sample);
  }
  return runs;
}
