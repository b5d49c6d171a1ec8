// Creates, lists and revokes tickets.

/** @import { Session } from "../../api/session.js" */
/** @import { IssuedTicket, Shared } from "../../api/sharing.js" */
import { revokeTicket, share } from "../../api/sharing.js";
import { openDialog } from "../../components/dialog.js";
import { describe, toast } from "../../components/feedback.js";
import { button, card, checkField, empty, facts, field, muted, table, withCode } from "../../components/widgets.js";
import { h, render } from "../../lib/dom.js";
import { date, plural } from "../../lib/format.js";
import { navigate } from "../../lib/route.js";
import { RIGHTS, unaware } from "./subscribers.js";

const HOUR_MS = 3_600_000;
const MAX_USES = 1000;

/** @type {(database: string, tickets: IssuedTicket[], session: Session) => HTMLElement} */
export function ticketsCard(database, tickets, session) {
  const rows = tickets.map(({ id, right, uses_left, expires_ms }) => ({
    key: id,
    cells: [
      h("code", {}, id),
      RIGHTS[right] ?? right,
      `${uses_left ?? "any"}`,
      date(expires_ms),
      button("Revoke", () => confirmRevoke(database, id, session), "danger"),
    ],
  }));
  const none = empty("No valid tickets", "Share the database to admit another device.");
  return card(
    "Tickets",
    muted("Created on this device"),
    rows.length > 0 ? h("div", { class: "tickets" }, table(["Id", "Right", "Uses left", "Expires", ""], rows)) : none,
  );
}

/** @type {(name: string, session: Session) => string} */
function whatIsShared(name, session) {
  if (!name) return "Enter the name of an existing or a new database.";
  const keys = session.keyCounts.get(name);
  if (keys === null) return `${name} exists on this device.`;
  if (keys !== undefined) return `${name} exists on this device, with ${plural(keys, "key")}.`;
  return session.listsAllDatabases
    ? `${name} does not exist on this device, and will be created empty.`
    : `${name} will be created empty if it does not exist.`;
}

/** @type {(selected: string, session: Session) => void} */
export function openShare(selected, session) {
  const database = h("input", { required: true, value: selected, placeholder: "such as smith-notes" });
  const contents = h("p", { role: "status" }, whatIsShared(selected, session));
  const hours = h("input", { required: true, type: "number", min: 1, max: 365 * 24, value: 24 });
  const uses = h("input", { required: true, type: "number", min: 1, max: MAX_USES, value: 1 });
  const readOnly = h("input", { type: "checkbox" });
  const leavePeers = h("input", { type: "checkbox" });
  const override = h("div");
  database.oninput = () => {
    render(contents, whatIsShared(database.value.trim(), session));
    leavePeers.checked = false;
    override.replaceChildren();
  };
  openDialog({
    title: "Share a database",
    body: [
      field("Database", database),
      contents,
      muted("Choose a name that the other devices do not use yet."),
      field("Number of devices that can join with the ticket", uses),
      field("Hours for which the ticket works", hours),
      checkField(readOnly, "Read-only: devices that join with this ticket cannot change anything"),
      muted("The device that first shares a database owns it. Only the owner can invite and remove others."),
      override,
    ],
    action: h("button", { class: "primary" }, "Create ticket"),
    async submit() {
      const read_only = readOnly.checked;
      const shared = await share({
        database: database.value.trim(),
        read_only,
        ttl_ms: hours.valueAsNumber * HOUR_MS,
        leave_peers: leavePeers.checked,
        uses: uses.valueAsNumber,
      }).catch((error) => {
        if (describe(error).includes("`--leave-peers`"))
          override.replaceChildren(
            checkField(leavePeers, "Stop syncing with peers that have no ticket (`--leave-peers`)"),
          );
        throw error;
      });
      navigate({ view: "subscribers", db: shared.database });
      showTicket(shared, read_only ? "read" : "write", session);
    },
  });
}

/** @type {(shared: Shared, right: string, session: Session) => void} */
function showTicket({ database, ticket, notes = [] }, right, session) {
  const text = h("textarea", { readonly: true, rows: 5, spellcheck: "false" }, ticket);
  openDialog({
    title: `Ticket for ${database} (${RIGHTS[right]})`,
    body: [
      field("This secret is shown only once, and admits whoever uses it first", text),
      h("p", {}, withCode("On the other device, choose Sharing and Subscribe, or run `kvdb subscribe TICKET`.")),
      facts({ "This device's id": h("code", {}, session.node?.peer_id) }),
      ...notes.map((note) => muted(withCode(describe(note)))),
    ],
    action: h("button", { class: "primary" }, "Copy and close"),
    dismiss: "Close",
    async submit() {
      text.select();
      // Browsers offer the clipboard API only on localhost and over HTTPS.
      if (!document.execCommand("copy")) await navigator.clipboard.writeText(ticket);
      toast("ok", "Copied the ticket");
    },
  });
  text.select();
}

/** @type {(database: string, id: string, session: Session) => void} */
function confirmRevoke(database, id, session) {
  openDialog({
    title: "Revoke ticket",
    body: [h("p", {}, "Revoke ", h("code", {}, id), "? The devices that it has admitted stay.")],
    action: h("button", { class: "danger" }, "Revoke"),
    async submit() {
      const { subscribers, owner } = await revokeTicket(database, id);
      // Without an owner, other writers redeem the tickets of release 0.8.0.
      const writers = subscribers.filter(({ right }) => right === "write" && !owner);
      toast("ok", `Revoked the ticket${unaware(writers, session)}`);
    },
  });
}
