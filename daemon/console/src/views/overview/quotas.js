// The size limits that this node enforces, and their use.

/** @import { Quota } from "../../api/cluster.js" */
/** @import { Child } from "../../lib/dom.js" */
import { badge, card, table } from "../../components/widgets.js";
import { integer, NONE, size } from "../../lib/format.js";

/** @type {(quotas: Quota[]) => HTMLElement} */
export function quotasCard(quotas) {
  const rows = quotas.map((quota) => {
    const used = quota.used_bytes === null ? NONE : size(quota.used_bytes);
    const cells = [quota.database, used, size(quota.limit_bytes), share(quota), integer(quota.refusals)];
    return { key: quota.database, cells };
  });
  return card("Quotas", null, table(["Database", "Used", "Limit", "Share", "Refused writes"], rows));
}

/** @type {(quota: Quota) => Child} */
function share({ used_bytes, limit_bytes, missing }) {
  if (missing) return badge("warning", "no such database");
  if (used_bytes === null) return NONE;
  const percent = Math.floor((100 * used_bytes) / limit_bytes);
  return badge(percent >= 100 ? "critical" : percent >= 90 ? "warning" : "ok", `${percent}%`);
}
