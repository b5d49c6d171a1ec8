// A line chart of the traffic samples.

/** @import { Measure, Sample } from "../api/traffic.js" */
import { WINDOW_MS } from "../api/traffic.js";
import { h, svg } from "../lib/dom.js";
import { NONE } from "../lib/format.js";
import { card, muted, row } from "./widgets.js";

const [WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM] = [560, 168, 68, 542, 16, 138];

/** @type {(title: string, samples: Sample[], measures: Measure[], format: (value: number) => string) => HTMLElement} */
export function chart(title, samples, measures, format) {
  const latest = samples.at(-1) ?? { time: 0 };
  const max = axisMaximum(samples.flatMap((sample) => measures.map((measure) => sample[measure] ?? 0)));
  const x = (/** @type {number} */ ageMs) => RIGHT - (ageMs / WINDOW_MS) * (RIGHT - LEFT);
  const y = (/** @type {number} */ value) => BOTTOM - (value / max) * (BOTTOM - TOP);

  const grid = [0, max / 2, max].flatMap((value) => [
    svg("path", { class: "grid", d: `M${LEFT} ${y(value)}H${RIGHT}` }),
    svg("text", { x: LEFT - 8, y: y(value) + 4, "text-anchor": "end" }, format(value)),
  ]);
  const times = [WINDOW_MS, WINDOW_MS / 2, 0].map((ageMs) =>
    svg("text", { x: x(ageMs), y: BOTTOM + 18, "text-anchor": "middle" }, ageMs ? `${ageMs / 60_000} min ago` : "now"),
  );
  const lines = measures.map((measure, series) => {
    const steps = samples.map((sample, index) => {
      const value = sample[measure];
      if (value === undefined) return "";
      const point = `${x(latest.time - sample.time)} ${y(value)}`;
      // The empty segment makes a lone sample visible as a dot.
      return samples[index - 1]?.[measure] === undefined ? `M${point}h0` : `L${point}`;
    });
    return svg("path", { class: `line series-${series}`, d: steps.join("") });
  });
  const legend = measures.map((measure, series) => {
    const value = latest[measure];
    return h(
      "span",
      { class: `legend series-${series}` },
      muted(`${measure} `),
      value === undefined ? NONE : format(value),
    );
  });
  const attributes = {
    class: "chart",
    viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
    role: "img",
    "aria-label": `${title} over time`,
  };
  return card(title, row(legend), svg("svg", attributes, grid, times, lines));
}

/** @param {number[]} values */
function axisMaximum(values) {
  const max = Math.max(0, ...values) || 1;
  const magnitude = 10 ** Math.floor(Math.log10(max));
  return Math.ceil(max / magnitude) * magnitude;
}
