// Lists, restricts and removes a database's subscribers.

/** @import { Session } from "../../api/session.js" */
/** @import { Subscriber, Subscription } from "../../api/sharing.js" */
/** @import { Tone } from "../../components/widgets.js" */
import { makeReadOnly, removeSubscriber } from "../../api/sharing.js";
import { openDialog } from "../../components/dialog.js";
import { toast } from "../../components/feedback.js";
import { badge, button, row, table } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { date, integer, NONE } from "../../lib/format.js";

/** @type {Record<string, [Tone, string]>} */
const LINKS = {
  local: ["info", "this node"],
  connected: ["ok", "connected"],
  differs: ["warning", "has another list of subscribers"],
  refuses: ["critical", "refuses this node"],
  offline: ["neutral", "offline"],
};

/** @type {Record<string, string>} */
export const RIGHTS = { write: "read and write", read: "read-only" };

const READ_ONLY = { label: "Make read-only", effect: "can still read", done: "is read-only", apply: makeReadOnly };
const REMOVAL = { label: "Remove", effect: "keeps the data that it has", done: "was removed", apply: removeSubscriber };

/** @type {(subscription: Subscription, session: Session, manages: boolean) => HTMLElement} */
export function subscribersTable({ database, subscribers }, session, manages) {
  const all = subscribers.map((it) => ({ ...it, name: session.nameOf(it.peer_id, it.name) }));
  all.sort((a, b) => a.name.localeCompare(b.name));
  const rows = all.map((it) => {
    const actions = row(
      button(REMOVAL.label, () => confirmRestriction(REMOVAL, database, it, session), "danger"),
      it.right === "write" && button(READ_ONLY.label, () => confirmRestriction(READ_ONLY, database, it, session)),
    );
    return { key: it.peer_id, cells: [...cells(it), manages && it.link !== "local" && actions] };
  });
  return table(["Name", "Right", "State", "Link", "Blocks behind", "Last seen", ""], rows);
}

/** @param {Subscriber} subscriber */
function cells({ name, right, state, link, lacks_blocks, last_seen_ms, peer_id, outdated }) {
  const [tone, text] = LINKS[link] ?? ["neutral", link];
  const id = h("code", { class: "muted", title: peer_id }, `…${peer_id.slice(-8)}`);
  return [
    row(name !== id.textContent && h("strong", {}, name), id, outdated && badge("warning", "needs an upgrade")),
    RIGHTS[right] ?? right,
    state,
    badge(tone, text),
    lacks_blocks === null ? NONE : integer(lacks_blocks),
    link !== "offline" ? "now" : last_seen_ms ? date(last_seen_ms) : NONE,
  ];
}

/** @type {(restriction: typeof REMOVAL, database: string, subscriber: Subscriber, session: Session) => void} */
function confirmRestriction({ label, effect, done, apply }, database, { name, peer_id }, session) {
  openDialog({
    title: `${label}: ${name}`,
    body: [
      h("code", {}, peer_id),
      h(
        "p",
        {},
        `This applies to the whole group of ${database}, and voids all its tickets. The node ${effect}, `,
        "but the group refuses its writes, including those that no other writer has received yet.",
      ),
    ],
    action: h("button", { class: "danger" }, label),
    async submit() {
      const { subscribers } = await apply(database, peer_id);
      toast("ok", `${name} ${done}${unaware(subscribers, session)}`);
    },
  });
}

/**
 * A sentence to append if some subscribers have not heard of a change.
 * @type {(subscribers: Subscriber[], session: Session) => string}
 */
export function unaware(subscribers, session) {
  const names = subscribers
    .filter(({ state, link }) => state !== "left" && !["local", "connected"].includes(link))
    .map((it) => session.nameOf(it.peer_id, it.name));
  return names.length > 0 ? `. Not heard yet by ${names.join(", ")}.` : "";
}
