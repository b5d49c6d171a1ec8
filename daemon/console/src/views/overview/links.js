// Draws this node's links. A node does not report the links between other nodes.

/** @import { NodeSummary } from "./nodes.js" */
import { svg } from "../../lib/dom.js";

const MAX_LABELLED_NODES = 8;
const MAX_LABEL_CHARACTERS = 14;

/** @param {NodeSummary[]} nodes */
export function linkMap(nodes) {
  const labelled = nodes.length <= MAX_LABELLED_NODES;
  const ring = nodes.toSorted((a, b) => Number(b.self) - Number(a.self));
  const scale = nodes.length > 1 ? 1 : 0;
  const points = ring.map((node, index) => {
    const angle = (2 * Math.PI * index) / ring.length;
    return { node, x: 85 * scale * Math.sin(angle), y: -46 * scale * Math.cos(angle) };
  });
  const links = points
    .slice(1)
    .map(({ node, x, y }) =>
      svg("path", { class: node.connection ? "link ok" : "link down neutral", d: `M0 ${points[0]?.y}L${x} ${y}` }),
    );
  const marks = points.map(({ node, x, y }) => {
    const label = node.name.length > MAX_LABEL_CHARACTERS ? `…${node.name.slice(-MAX_LABEL_CHARACTERS)}` : node.name;
    return svg(
      "g",
      { class: node.tone, transform: `translate(${x} ${y})` },
      svg("title", {}, `${node.name}: ${node.state}`),
      labelled && svg("circle", { class: "halo", r: 13 }),
      svg("circle", { class: "core", r: 5 }),
      labelled && svg("text", { y: y < -1 ? -19 : 27, "text-anchor": "middle" }, label),
    );
  });
  return svg("svg", { viewBox: "-140 -86 280 168", role: "img", "aria-label": "Links of this node" }, links, marks);
}
