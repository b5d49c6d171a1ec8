// A database's subscription, subscribers and tickets, as this standalone peer knows them.

/** @import { Session } from "../../api/session.js" */
/** @import { Subscription } from "../../api/sharing.js" */
/** @import { Child } from "../../lib/dom.js" */
/** @import { Context } from "../index.js" */
import { hasCode } from "../../api/http.js";
import { listTickets, readSubscription } from "../../api/sharing.js";
import { describe } from "../../components/feedback.js";
import { live } from "../../components/live.js";
import { button, card, empty, link, muted, notice, row, withCode } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { openSubscribe } from "./subscribe.js";
import { subscribersTable, unheardNotices } from "./subscribers.js";
import { pausedText, subscriptionControls } from "./subscription.js";
import { openShare, ticketsCard } from "./tickets.js";
import { welcome } from "./welcome.js";

const MAX_LINKS = 10;

/** @param {Context} context */
export const sharingPage = (context) => live(context.signal, () => load(context));

/** @type {(context: Context, mayShare?: boolean) => HTMLElement} */
function actions({ session, route }, mayShare = true) {
  if (!session.isAdmin) return muted("Changes need a token with the admin scope.");
  return h(
    "div",
    { class: "row", "data-key": "actions" },
    button("Share", () => openShare(mayShare ? (route.db ?? "") : "", session), "primary"),
    button("Subscribe", () => openSubscribe(session)),
  );
}

/** @type {(context: Context) => Promise<Child[]>} */
async function load(context) {
  const { session, route, signal } = context;
  if (!route.db) return unshared(context);
  const requestedMs = Date.now();
  const found = await readSubscription(route.db, signal).catch((error) => {
    if (hasCode(error, "no_network", "bad_request", "database_not_found")) return describe(error);
    throw error;
  });
  if (typeof found === "string") return unshared(context, found);
  const { database, has_tickets, subscribers, state, right, obstacle, owner } = found;
  if (!has_tickets && subscribers.length < 2 && state === "active") return unshared(context);

  const governs = right === "write" && (!owner || owner === session.node?.peer_id);
  const manages = session.isAdmin && has_tickets && governs && state !== "left";
  const body =
    state === "left"
      ? empty(`This device has no copy of ${database}`, "The other subscribers keep theirs.")
      : subscribersTable(found, session, manages);
  // The node's message advises a command, whereas this page has a button.
  const problem = state === "paused" && right !== "removed" ? pausedText(database) : obstacle;
  return [
    actions(context, governs),
    problem && notice("warning", withCode(problem)),
    unheardNotices(found, session, requestedMs),
    card("Subscribers", subscriptionControls(found, session.isAdmin), body),
    has_tickets && muted(withCode(whoGoverns(found, session))),
    !has_tickets && muted("Without tickets, peers sync through a network key or an allow list."),
    manages && ticketsCard(database, (await listTickets(database, signal)).tickets, session),
  ];
}

/** @type {(subscription: Subscription, session: Session) => string} */
function whoGoverns({ database, owner, subscribers }, session) {
  if (!owner) return `${database} has no owner. Every device that may write can also invite and remove the others.`;
  const name = session.nameOf(owner, subscribers.find(({ peer_id }) => peer_id === owner)?.name);
  const subject = owner === session.node?.peer_id ? "This device" : name;
  const rule = `${subject} owns ${database}. Only the owner can invite devices, remove them or make them read-only.`;
  if (owner === session.node?.peer_id) return rule;
  return `${rule} If the owner is lost, found a new group with \`kvdb share ${database} --new-group\`.`;
}

/** @type {(context: Context, hint?: string) => Child[]} */
function unshared(context, hint = "Share a database to get a ticket, or subscribe with another device's.") {
  const { session, route } = context;
  if (session.isNewPeer && route.db === "default") return [welcome(context)];
  const others = session.databases.filter((db) => db !== route.db).slice(0, MAX_LINKS);
  return [
    actions(context),
    card("Subscribers", null, empty(route.db ? `${route.db} is not shared` : "No databases", hint)),
    others.length > 0 &&
      row(
        muted("Other databases:"),
        others.map((db) => link({ view: route.view, db }, db)),
      ),
  ];
}
