// On a member, what each edge replica last reported. On a replica, its own grant and backlog.

/** @import { Progress, Replica } from "../../api/cluster.js" */
/** @import { Session } from "../../api/session.js" */
import { badge, card, row, table } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { duration, integer, NONE, printable, size } from "../../lib/format.js";

const WORST_FIRST = ["critical", "warning", "ok"];

/** @type {(replicas: Replica[], session: Session) => HTMLElement | false} */
export function reportsCard(replicas, session) {
  const reports = replicas.flatMap(({ peer_id: id, report }) =>
    report ? [{ ...report, id, name: session.nameOf(id), rank: WORST_FIRST.indexOf(report.health) }] : [],
  );
  reports.sort((a, b) => a.rank - b.rank || a.name.localeCompare(b.name, "en", { numeric: true }));
  const rows = reports.map((it) => ({
    key: it.id,
    cells: [
      h("strong", { title: it.id }, it.name),
      row(badge(it.health, it.health), it.conditions.join(", ")),
      it.free_bytes === null ? NONE : size(it.free_bytes),
      integer(it.unsent_writes),
      `${duration(Math.max(it.age_seconds, 1))} ago`,
    ],
  }));
  const headings = ["Name", "Health", "Free space", "Writes to send", "Reported"];
  return rows.length > 0 && card("Replicas", null, table(headings, rows));
}

/** @param {Progress} progress */
export function progressCard({ offline_seconds: offline, unsent_writes: unsent, grant }) {
  const writable = [...(grant?.writable ?? []), ...(grant?.add_only ?? []).map((it) => `${it} (add-only)`)];
  const cells = [
    offline === null ? badge("ok", "online") : badge("neutral", `offline for ${duration(Math.max(offline, 1))}`),
    unsent === null ? NONE : integer(unsent),
    grant?.databases.join(", ") ?? NONE,
    writable.map(printable).join(", ") || NONE,
  ];
  return card(
    "This replica",
    null,
    table(["State", "Writes to send", "May read", "May write"], [{ key: "self", cells }]),
  );
}
