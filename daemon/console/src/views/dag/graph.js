// Draws blocks with a row for each block and a lane for each writer.

/** @import { DagNode } from "../../api/database.js" */
import { svg } from "../../lib/dom.js";

/** The height of a table row in components.css. */
const ROW = 40;
const LANE = 28;
const COLORS = 5;

/** @param {string} dot */
const writerOf = (dot) => dot.slice(0, dot.indexOf("-"));

/** @param {DagNode[]} nodes Children before their parents. */
export function graph(nodes) {
  const dots = nodes.map(({ block }) => block.dot);
  const writers = [...new Set([...dots, ...nodes.flatMap(({ parents }) => parents)].map(writerOf))].sort();

  /** @param {string} dot */
  function place(dot) {
    const lane = writers.indexOf(writerOf(dot));
    // Older blocks lie below the drawing. The first row is the table's heading.
    const row = dots.includes(dot) ? dots.indexOf(dot) : dots.length;
    return { x: (lane + 1) * LANE, y: (row + 1.5) * ROW, color: `series-${lane % COLORS}` };
  }

  const edges = nodes.flatMap(({ block, parents }) =>
    parents.map((parent) => {
      const [from, to] = [place(block.dot), place(parent)];
      const middle = (from.y + to.y) / 2;
      const d = `M${from.x} ${from.y}C${from.x} ${middle} ${to.x} ${middle} ${to.x} ${to.y}`;
      return svg("path", { class: `line ${to.color}`, d });
    }),
  );
  const marks = nodes.map(({ block, head }) => {
    const { x, y, color } = place(block.dot);
    return svg("circle", { class: `${head ? "head" : "core"} ${color}`, cx: x, cy: y, r: head ? 7 : 5 });
  });
  const extent = { width: (writers.length + 1) * LANE, height: (nodes.length + 1) * ROW };
  return svg("svg", { ...extent, role: "img", "aria-label": "Graph of the recent blocks" }, edges, marks);
}
