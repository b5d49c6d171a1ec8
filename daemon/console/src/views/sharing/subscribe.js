// Subscribes with a ticket, after showing what the ticket is for.

/** @import { Session } from "../../api/session.js" */
/** @import { Subscription } from "../../api/sharing.js" */
/** @import { Ticket } from "../../lib/ticket.js" */
import { readSubscription, subscribe } from "../../api/sharing.js";
import { openDialog } from "../../components/dialog.js";
import { describe, lastingToast, toast } from "../../components/feedback.js";
import { checkField, facts, field, muted, notice } from "../../components/widgets.js";
import { h, render } from "../../lib/dom.js";
import { plural } from "../../lib/format.js";
import { navigate } from "../../lib/route.js";
import { readTicket } from "../../lib/ticket.js";
import { RIGHTS } from "./subscribers.js";

const SALVAGE = "in the folder `salvage` of its data directory";
const UNDO_HINT = "If this device was removed or made read-only, its later changes are undone unless they are added.";
const DEFAULT_WARNING =
  "This ticket is for the database default. Its group would get everything that this device writes without naming a database.";

/** @param {Session} session */
export function openSubscribe(session) {
  // A spelling service would receive the secret.
  const text = h("textarea", { required: true, rows: 4, spellcheck: "false", placeholder: "kvdbticket…" });
  const merge = h("input", { type: "checkbox" });
  const mergeField = checkField(merge, "Add this device's own data to the shared data (`--merge`)");
  const mergeDefault = h("input", { type: "checkbox" });
  const defaultField = checkField(mergeDefault, "Share this device's database default, with its data (`--merge`)");
  const summary = h("div", { role: "status" });
  const ownData = h("div", { class: "stack" });
  const progress = h("div", { role: "status" });
  /** @type {Promise<Subscription | null>} This node's present copy of the ticket's database. */
  let copy = Promise.resolve(null);

  /** @type {(database: string, ticket: Ticket | null) => Promise<void>} */
  async function showOwnData(database, ticket) {
    const mayWrite = ticket?.right !== "read";
    const request = readSubscription(database).catch(() => null);
    copy = request;
    const found = await request;
    if (copy !== request) return;
    if (ticket && database === "default" && (!found?.has_tickets || found.state === "left")) {
      ownData.replaceChildren(notice("warning", DEFAULT_WARNING), defaultField);
      return;
    }
    if (!found) return;
    const refused = refusedWrites(found);
    const hasOwn = !found.has_tickets && found.state !== "left" && session.keyCounts.get(database) !== 0;
    const advice = mayWrite ? "Unless you tick the box, they are undone." : "A read-only ticket undoes them.";
    // A removed node may not know of its removal yet.
    const isInGroup = found.has_tickets && found.state !== "left";
    const changes = plural(refused, "change");
    const warning = `This device has ${changes} in ${database} that the others have not accepted. ${advice}`;
    ownData.replaceChildren(
      h(
        "div",
        { class: "stack" },
        refused > 0 && notice("warning", warning),
        (hasOwn || isInGroup) && h("p", {}, `This device already has a database named ${database}.`),
        (hasOwn || isInGroup) && mayWrite && mergeField,
        isInGroup && refused === 0 && muted(UNDO_HINT),
      ),
    );
  }

  text.oninput = () => {
    // The consent was for the previous ticket's group.
    merge.checked = false;
    mergeDefault.checked = false;
    copy = Promise.resolve(null);
    ownData.replaceChildren();
    try {
      const ticket = readTicket(text.value);
      const name = text.value.trim();
      const hint = "This is not a ticket. You can also enter the name of a database that this device has left.";
      render(summary, ticket ? ticketFacts(ticket, session) : name && muted(hint));
      // Other text may be part of a secret, which must stay out of URLs.
      if (ticket || session.databases.includes(name)) showOwnData(ticket?.database ?? name, ticket);
    } catch (error) {
      render(summary, notice("warning", describe(error)));
    }
  };

  openDialog({
    title: "Subscribe to a database",
    body: [field("Paste the ticket from the device that shares", text), summary, ownData, progress],
    action: h("button", { class: "primary" }, "Subscribe"),
    async submit() {
      const sent = text.value;
      const merges = merge.checked || mergeDefault.checked;
      // Throws for a ticket that the dialog could not describe.
      readTicket(sent);
      const before = await copy;
      const wait = "If you close this dialog, the device goes on trying for a while, and the console shows the result.";
      render(progress, muted("Contacting the group… ", wait));
      const { database, refused_blocks } = await subscribe(sent, merges)
        .catch((error) => {
          // The node knows of own data that the console does not count, such as deleted keys.
          const isOffered = mergeField.isConnected || defaultField.isConnected;
          if (describe(error).includes("`--merge`") && !isOffered) ownData.append(mergeField);
          throw error;
        })
        .finally(() => render(progress));
      const done = `Subscribed to ${database}`;
      // The node may finish undoing before it responds, and then reports no count.
      const mayUndo = refused_blocks > 0 || (!merges && before && refusedWrites(before) > 0);
      const changes = refused_blocks > 0 ? plural(refused_blocks, "refused change") : "any refused changes";
      if (mayUndo) lastingToast("warning", `${done}. This device undoes ${changes}, and saves the values ${SALVAGE}.`);
      else toast("ok", done);
      // A user who has closed the dialog may be working on another page.
      if (text.isConnected) navigate({ view: "subscribers", db: database });
    },
  });
}

/** @param {Subscription} subscription */
const refusedWrites = ({ right, unsent_blocks, refused_blocks }) =>
  right === "removed" ? unsent_blocks : refused_blocks;

/** @type {(ticket: Ticket, session: Session) => HTMLElement} */
function ticketFacts({ database, right, issuer, owner }, session) {
  const name = session.knownName(issuer);
  const manager = owner === issuer ? "Only that device" : owner ? h("code", {}, owner) : "Every device that may write";
  return h(
    "section",
    { class: "notice info stack", "aria-label": "This ticket" },
    facts({
      Database: h("strong", {}, database),
      "From device": h("span", {}, name && h("strong", {}, name, " "), h("code", {}, issuer)),
      "Your right": h("strong", {}, RIGHTS[right]),
      "Who invites": manager,
    }),
    muted("The device that shares shows this id beside its ticket."),
  );
}
