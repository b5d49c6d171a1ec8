// The most recent blocks of a database, as a graph beside a table.

/** @import { Context } from "../index.js" */
import { live } from "../../components/live.js";
import { badge, card, empty, muted, row, table } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { integer, plural, shortDot, size, stampDate } from "../../lib/format.js";
import { graph } from "./graph.js";

/** @param {Context} context */
export function dagPage({ session, database, signal }) {
  const pause = h("input", { type: "checkbox" });
  /** @type {Awaited<ReturnType<typeof database.recentBlocks>>} */
  let nodes = [];

  const content = live(signal, async () => {
    if (!pause.checked) nodes = await database.recentBlocks(signal);
    if (nodes.length === 0) {
      return [
        card("Recent blocks", null, empty("No blocks", "Nothing was written yet, or the history was compacted.")),
      ];
    }
    const rows = nodes.map(({ block, head, ops, bytes }) => ({
      key: block.dot,
      cells: [
        row(h("code", { title: block.dot }, shortDot(block.dot)), head && badge("info", "head")),
        session.nameOf(block.author),
        stampDate(block.stamp),
        integer(ops),
        size(bytes),
        h("code", { class: "muted", title: block.cid }, `…${block.cid.slice(-12)}`),
      ],
    }));
    const summary = muted(
      `${plural(nodes.length, "block")}, ${plural(nodes.filter(({ head }) => head).length, "head")}`,
    );
    const blocks = table(["Dot", "Author", "Written", "Ops", "Size", "CID"], rows);
    return [card("Recent blocks", summary, h("div", { class: "dag scroll" }, graph(nodes), blocks))];
  });
  const hint = muted("Newest first, with a lane for each writer. Lines lead down to a block's parents.");
  const toolbar = h("div", { class: "row spread" }, hint, h("label", { class: "row" }, pause, "Pause"));
  return h("div", { class: "stack" }, toolbar, content);
}
