// The most recent blocks of a database, as a graph beside a table.

/** @import { DagNode } from "../../api/database.js" */
/** @import { Child } from "../../lib/dom.js" */
/** @import { Route } from "../../lib/route.js" */
/** @import { Context } from "../index.js" */
import { Database } from "../../api/database.js";
import { live } from "../../components/live.js";
import { badge, card, empty, link, muted, row, table } from "../../components/widgets.js";
import { h, render } from "../../lib/dom.js";
import { integer, NONE, plural, printable, shortDot, size, stampDate } from "../../lib/format.js";
import { folderOf } from "../../lib/paths.js";
import { navigate } from "../../lib/route.js";
import { graph } from "./graph.js";

/** @param {Context} context */
export function dagPage({ session, database, route, signal }) {
  const pause = h("input", { type: "checkbox" });
  /** @type {DagNode[]} */
  let nodes = [];
  /** @type {string[] | undefined} */
  let parts;
  const menu = h("div");

  const content = live(signal, async () => {
    parts ??= await database.partitions(signal);
    const part = parts[Number(route.part)] ?? parts[0] ?? database.name;
    render(menu, parts.length > 1 && partitionMenu(parts, part, route));
    if (!pause.checked) nodes = await new Database(part, database.stale).recentBlocks(signal);
    if (nodes.length === 0) {
      return [
        card("Recent blocks", null, empty("No blocks", "Nothing was written yet, or the history was compacted.")),
      ];
    }
    const folded = fold(nodes);
    const rows = folded.map(({ block, head, ops, bytes, keys, count }) => ({
      key: block.dot,
      cells: [
        row(h("code", { title: block.dot }, shortDot(block.dot)), head && badge("info", "head")),
        row(firstKey(keys, route), count > 1 && badge("neutral", plural(count, "block"))),
        session.nameOf(block.author),
        stampDate(block.stamp),
        integer(ops),
        size(bytes),
        h("code", { class: "muted", title: block.cid }, `…${block.cid.slice(-12)}`),
      ],
    }));
    const summary = muted(
      `${plural(nodes.length, "block")}, ${plural(nodes.filter(({ head }) => head).length, "head")}`,
      nodes.every(({ keys }) => !keys) && "; only a ready holder's console shows their keys",
    );
    const blocks = table(["Dot", "Keys", "Author", "Written", "Ops", "Size", "CID"], rows);
    return [card("Recent blocks", summary, h("div", { class: "dag scroll" }, graph(folded), blocks))];
  });
  const hint = muted("Newest first, with a lane for each writer. Lines lead down to a block's parents.");
  const toolbar = h("div", { class: "row spread" }, hint, row(menu, h("label", { class: "row" }, pause, "Pause")));
  return h("div", { class: "stack" }, toolbar, content);
}

/**
 * Joins consecutive blocks that put and delete nothing, such as a lock's renewals. The newest stands for them all.
 * @param {DagNode[]} nodes
 */
function fold(nodes) {
  const isIdle = (/** @type {DagNode} */ node) => node.keys?.every(({ op }) => op === "touch");
  /** @type {(DagNode & {count: number})[]} */
  const rows = [];
  /** @type {Map<string, string>} */
  const shownAs = new Map();
  for (const node of nodes) {
    const last = rows.at(-1);
    if (!last || !isIdle(last) || !isIdle(node) || node.head) {
      rows.push({ ...node, count: 1 });
      continue;
    }
    shownAs.set(node.block.dot, last.block.dot);
    last.count += 1;
    last.ops += node.ops;
    last.bytes += node.bytes;
    last.parents = [...last.parents, ...node.parents];
    last.keys = [...new Map([last, node].flatMap((it) => it.keys ?? []).map((it) => [it.key, it])).values()];
  }
  return rows.map((it) => {
    const parents = new Set(it.parents.map((dot) => shownAs.get(dot) ?? dot));
    return { ...it, parents: [...parents].filter((dot) => dot !== it.block.dot) };
  });
}

/** @type {(keys: DagNode["keys"], route: Route) => Child[]} */
function firstKey(keys, { db, stale }) {
  if (!keys?.[0]) return [keys ? muted("bookkeeping") : NONE];
  const { key, op } = keys[0];
  const name = h("code", { title: keys.map((it) => `${it.op} ${printable(it.key)}`).join("\n") }, printable(key));
  const target = { view: "keys", db, stale, folder: folderOf(key), key };
  return [muted(op), link(target, name), keys.length > 1 && muted("and more")];
}

/** @type {(parts: string[], selected: string, route: Route) => HTMLElement} */
function partitionMenu(parts, selected, route) {
  const options = parts.map((name, index) => h("option", { selected: name === selected }, `${index}`));
  const menu = h("select", {}, options);
  menu.onchange = () => navigate({ ...route, part: menu.value });
  return h("label", { class: "row" }, muted("Partition"), menu);
}
