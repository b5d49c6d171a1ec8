// The subscribers of a database, as this standalone peer knows them.

/** @import { Subscriber, Subscription } from "../api/cluster.js" */
/** @import { Tone } from "../components/widgets.js" */
/** @import { Context } from "./index.js" */
import { readSubscription } from "../api/cluster.js";
import { hasCode } from "../api/http.js";
import { live } from "../components/live.js";
import { badge, card, empty, muted, table } from "../components/widgets.js";
import { h } from "../lib/dom.js";
import { integer, NONE, plural } from "../lib/format.js";

/** @type {Record<string, [Tone, string]>} */
const LINKS = {
  local: ["info", "this node"],
  connected: ["ok", "connected"],
  differs: ["warning", "has another list of subscribers"],
  refuses: ["critical", "refuses this node"],
  offline: ["neutral", "offline"],
};

/** @type {Record<string, string>} */
const RIGHTS = { write: "read and write", read: "read-only" };

/** @param {Context} context */
export function subscribersPage({ route, signal }) {
  const db = route.db ?? "";
  const none = (/** @type {string} */ hint) => [card("Subscribers", null, empty(`${db} is not shared`, hint))];
  return live(signal, async () => {
    const found = await readSubscription(db, signal).catch((error) => {
      if (hasCode(error, "no_network", "bad_request")) return String(error.message);
      throw error;
    });
    if (typeof found === "string") return none(found);
    if (!found.has_tickets && found.subscribers.length < 2) {
      // Every node has its own `default`, and a name belongs to one group.
      return none(
        db === "default" ? "Share another database with: kvdb share NAME" : `Share it with: kvdb share ${db}`,
      );
    }
    const rows = found.subscribers.map((it) => ({ key: it.peer_id, cells: cells(it) }));
    const headings = ["Name", "Right", "State", "Link", "Blocks behind", "Peer id"];
    const hint = found.has_tickets
      ? `Change the group with: kvdb subscribers ${db} --remove PEER, or --read-only PEER`
      : "These peers sync through a network key or an allow list, without tickets.";
    return [card("Subscribers", summary(found), table(headings, rows)), muted(found.obstacle ?? hint)];
  });
}

/** @param {Subscription} subscription */
function summary({ right, state, caught_up, missing_blocks }) {
  if (right === "removed") return badge("critical", "this node was removed");
  if (state !== "active") return badge("warning", state);
  if (missing_blocks > 0) return badge("info", `${plural(missing_blocks, "block")} to fetch`);
  return caught_up ? badge("ok", "caught up") : badge("warning", "waiting for subscribers");
}

/** @param {Subscriber} subscriber */
function cells({ name, right, state, link, lacks_blocks, peer_id }) {
  const [tone, text] = LINKS[link] ?? ["neutral", link];
  return [
    name ?? NONE,
    RIGHTS[right] ?? right,
    right === "removed" ? NONE : state,
    badge(tone, text),
    lacks_blocks === null ? NONE : integer(lacks_blocks),
    h("code", { class: "muted" }, peer_id),
  ];
}
