// A page of databases with their holders.

/** @import { Cluster, Member, Placement } from "../../api/cluster.js" */
/** @import { Session } from "../../api/session.js" */
/** @import { Child } from "../../lib/dom.js" */
/** @import { Route } from "../../lib/route.js" */
import { badge, card, empty, link, pager, row, table } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { integer, NONE } from "../../lib/format.js";

export const noDatabases = () => empty("No databases", "Create one with `kvdb database create NAME`.");

/** @type {(cluster: Cluster, session: Session, route: Route) => HTMLElement} */
export function databasesCard(cluster, session, route) {
  const rows = cluster.databases.map(({ name, keys, unavailable }) => {
    const placement = cluster.placements.find((other) => other.name === name);
    const sync = cluster.behind.includes(name)
      ? link({ view: "subscribers", db: name }, badge("warning", "not caught up"))
      : badge("ok", "available");
    const state = placement
      ? placementCells(placement, cluster.members, session)
      : [unavailable ? badge("critical", unavailable) : sync];
    const count = cluster.conflicts.get(name);
    const conflicts = count
      ? link({ view: "conflicts", db: name }, badge("warning", integer(count)))
      : `${count ?? NONE}`;
    return {
      key: name,
      cells: [link({ view: "keys", db: name }, name), keys === null ? NONE : integer(keys), conflicts, ...state],
    };
  });
  const details = cluster.fleet ? ["Copies", "Survives", "Holders", "Durability"] : ["State"];
  const headings = ["Name", "Keys", "Conflicts", ...details];
  return card("Databases", null, rows.length > 0 ? table(headings, rows) : noDatabases(), pager(route, cluster.next));
}

/** @type {(placement: Placement, members: Member[], session: Session) => Child[]} */
function placementCells({ claims, holders, durability, survives, voters }, members, session) {
  const copies = claims.map(({ id, name, peer_id, state }) => {
    const live = members.some((member) => member.peer_id === peer_id && member.standing === "live");
    const votes = voters?.some((set) => set.name === name && set.peer_ids.includes(peer_id)) ?? true;
    const role = state === "ready" && !votes ? "non-voter" : state;
    return { id, name: session.nameOf(peer_id), state: live ? role : "down" };
  });
  copies.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  // A partitioned database is as safe as its weakest partition.
  const counts = copies.map(({ id }) => copies.filter((it) => it.id === id && it.state === "ready").length);
  const ready = Math.min(copies.length, ...counts);
  const distinct = new Map(copies.map((copy) => [`${copy.name} ${copy.state}`, copy]));
  const names = [...distinct.values()].map(({ name, state }) =>
    state === "ready" ? badge("neutral", name) : badge(state === "down" ? "critical" : "info", `${name} ${state}`),
  );
  const count = badge(ready < holders ? "warning" : "ok", `${ready} of ${holders}`);
  return [count, tolerance(survives), row(names), h("code", {}, durability)];
}

/** @type {(survives: Placement["survives"]) => Child} */
function tolerance(survives) {
  if (survives === undefined) return NONE;
  if (survives === null) return badge("critical", "no quorum");
  return badge(survives > 0 ? "ok" : "warning", survives === 1 ? "1 failure" : `${survives} failures`);
}
