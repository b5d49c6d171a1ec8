// A database's subscription, subscribers and tickets, as this standalone peer knows them.

/** @import { Child } from "../../lib/dom.js" */
/** @import { Context } from "../index.js" */
import { hasCode } from "../../api/http.js";
import { listTickets, readSubscription } from "../../api/sharing.js";
import { describe } from "../../components/feedback.js";
import { live } from "../../components/live.js";
import { button, card, empty, link, muted, notice, row, withCode } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { subscribersTable, unheardNotices } from "./subscribers.js";
import { openSubscribe, pausedText, subscriptionControls } from "./subscription.js";
import { openShare, ticketsCard } from "./tickets.js";

const MAX_LINKS = 10;

/** @param {Context} context */
export function sharingPage(context) {
  const { session, route, signal } = context;
  const actions = session.isAdmin
    ? row(
        button("Share", () => openShare(route.db ?? "", session), "primary"),
        button("Subscribe", () => openSubscribe(route.db)),
      )
    : muted("Changes need a token with the admin scope.");
  return h(
    "div",
    { class: "stack" },
    actions,
    live(signal, () => load(context)),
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
  const { database, has_tickets, subscribers, state, right, obstacle } = found;
  if (!has_tickets && subscribers.length < 2 && state === "active") return unshared(context);

  const manages = session.isAdmin && has_tickets && right === "write" && state !== "left";
  const body =
    state === "left"
      ? empty(`This node has no copy of ${database}`, "The other subscribers keep theirs.")
      : subscribersTable(found, session, manages);
  // The node's message advises a command, whereas this page has a button.
  const problem = state === "paused" && right !== "removed" ? pausedText(database) : obstacle;
  return [
    problem && notice("warning", withCode(problem)),
    unheardNotices(found, session, requestedMs),
    card("Subscribers", subscriptionControls(found, session.isAdmin), body),
    !has_tickets && muted("Without tickets, peers sync through a network key or an allow list."),
    manages && ticketsCard(database, (await listTickets(database, signal)).tickets, session),
  ];
}

/** @type {(context: Context, hint?: string) => Child[]} */
function unshared({ session, route }, hint = "Share a database to get a ticket, or subscribe with another peer's.") {
  const others = session.databases.filter((db) => db !== route.db).slice(0, MAX_LINKS);
  return [
    card("Subscribers", null, empty(route.db ? `${route.db} is not shared` : "No databases", hint)),
    others.length > 0 &&
      row(
        muted("Other databases:"),
        others.map((db) => link({ view: route.view, db }, db)),
      ),
  ];
}
