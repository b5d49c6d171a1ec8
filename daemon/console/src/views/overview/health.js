// The overall state, and the conditions that need attention.

/** @import { Cluster, OfflineGroup } from "../../api/cluster.js" */
/** @import { Session } from "../../api/session.js" */
import { icon } from "../../components/icons.js";
import { badge, muted, withCode } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { duration, integer, plural } from "../../lib/format.js";

const HEADLINES = { ok: "Healthy", warning: "Needs attention", critical: "Critical" };
const PER_REASON = 2;

/** @type {(cluster: Cluster, session: Session) => HTMLElement} */
export function healthCard({ fleet, health, members, connections, conflicts, progress, offline }, session) {
  const live = members.filter(({ standing }) => standing === "live").length;
  const summary = fleet
    ? `${live} of ${plural(members.length, "member")} live`
    : `${plural(connections.length, progress ? "node" : "peer")} connected`;
  // One dead member causes the same condition for each of its databases.
  /** @type {(message: string) => string} */
  const problem = (message) => message.replace(/^database \S+/, "");
  // A database without a quorum is also under-replicated, which needs no second row.
  const unavailable = health.conditions.filter((it) => it.reason === "no_quorum").map((it) => it.database);
  // The message of an isolated node quotes the condition that causes it.
  const isolated = health.conditions.find((it) => it.reason === "isolated");
  const causes = health.conditions
    .filter((it) => it.reason !== "under_replicated" || !unavailable.includes(it.database))
    .filter((it) => it === isolated || !isolated?.message.endsWith(it.message));
  const implied = health.conditions.length - causes.length;
  const shown = causes
    .filter(({ message }, index, all) => all.findIndex((it) => problem(it.message) === problem(message)) === index)
    .filter(({ reason }, index, all) => all.slice(0, index).filter((it) => it.reason === reason).length < PER_REASON);
  const omitted = Object.values(health.counts).reduce((sum, count) => sum + count, 0) - implied - shown.length;
  const conflicted = [...conflicts.values()].reduce((sum, count) => sum + count, 0);
  const conditions = shown.map(({ severity, message, seconds }) =>
    h(
      "li",
      {},
      badge(severity, severity),
      h("p", {}, withCode(session.withNames(message))),
      muted(seconds < 1 ? "new" : duration(seconds)),
    ),
  );
  const notes = offline.map((group) =>
    h("li", {}, badge("neutral", "offline"), h("p", {}, offlineText(group, session))),
  );
  return h(
    "section",
    { class: `card health ${health.state}`, "aria-label": "Health" },
    h(
      "div",
      { class: "verdict", role: "status" },
      icon(health.state),
      h("h2", {}, HEADLINES[health.state]),
      muted(summary, conflicted > 0 && `, ${plural(conflicted, "conflict")}`),
    ),
    h("ul", {}, conditions, omitted > 0 && h("li", {}, muted(`and ${integer(omitted)} more`)), notes),
  );
}

/** @type {(group: OfflineGroup, session: Session) => string} */
function offlineText({ database, peer_ids: ids, unsent_writes: unsent, lookup_failure: failure, paused }, session) {
  const names =
    ids.length > 2 ? `the ${ids.length} other subscribers` : ids.map((id) => session.nameOf(id)).join(" and ");
  const writes = unsent === 0 ? "no writes" : plural(unsent, "write");
  const cause = failure ? ` (${failure})` : "";
  const ifPaused = ids.length === 1 ? "paused" : "offline or paused";
  const state = paused ? ifPaused : "offline";
  return `${database}: ${names} ${ids.length === 1 ? "is" : "are"} ${state}${cause}; ${writes} ${unsent === 1 ? "is" : "are"} waiting`;
}
