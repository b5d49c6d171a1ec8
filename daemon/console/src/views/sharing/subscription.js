// This node's subscription: its state, and subscribing, pausing and leaving.

/** @import { Subscription } from "../../api/sharing.js" */
import { hasCode } from "../../api/http.js";
import { pause, subscribe, unsubscribe } from "../../api/sharing.js";
import { openDialog } from "../../components/dialog.js";
import { describeWrite, toast } from "../../components/feedback.js";
import { badge, button, checkField, field, muted, row } from "../../components/widgets.js";
import { h, render } from "../../lib/dom.js";
import { plural } from "../../lib/format.js";
import { navigate } from "../../lib/route.js";

/** @type {(subscription: Subscription, isAdmin: boolean) => HTMLElement} */
export function subscriptionControls(subscription, isAdmin) {
  const { database, state, right } = subscription;
  const resume = () => report(subscribe(database, false), `Resumed ${database}`);
  const belongs = isAdmin && right !== "removed";
  return row(
    summary(subscription),
    belongs && state === "active" && button("Pause", () => report(pause(database), `Paused ${database}`)),
    belongs && state === "paused" && button("Resume", resume),
    belongs && state === "left" && button("Subscribe again", resume),
    isAdmin && state !== "left" && button("Unsubscribe", () => confirmUnsubscribe(database), "danger"),
  );
}

/** @param {Subscription} subscription */
function summary({ right, state, caught_up, missing_blocks }) {
  if (right === "removed") return badge("critical", "this node was removed");
  if (state === "left") return badge("neutral", "unsubscribed");
  if (state !== "active") return badge("warning", state);
  if (missing_blocks > 0) return badge("info", `${plural(missing_blocks, "block")} to fetch`);
  return caught_up ? badge("ok", "caught up") : badge("warning", "waiting for subscribers");
}

/** @type {(change: Promise<unknown>, done: string) => Promise<void>} */
const report = (change, done) =>
  change.then(
    () => toast("ok", done),
    (error) => toast("critical", describeWrite(error)),
  );

export function openSubscribe() {
  // A spelling service would receive the secret.
  const ticket = h("textarea", { required: true, rows: 5, spellcheck: "false", placeholder: "kvdbticket1_…" });
  const merge = h("input", { type: "checkbox" });
  const progress = h("div", { role: "status" });
  openDialog({
    title: "Subscribe to a database",
    body: [
      field("Ticket, or the name of a database that this node has left", ticket),
      checkField(merge, "Add this node's own or refused writes in that database to the group's (`--merge`)"),
      progress,
    ],
    action: h("button", { class: "primary" }, "Subscribe"),
    async submit() {
      render(progress, muted("Contacting the group…"));
      const { database, refused_blocks } = await subscribe(ticket.value, merge.checked).finally(() => render(progress));
      const undone = `. The node undoes ${plural(refused_blocks, "refused write")}, and saves the values in salvage/.`;
      toast("ok", `Subscribed to ${database}${refused_blocks > 0 ? undone : ""}`);
      navigate({ view: "subscribers", db: database });
    },
  });
}

/** @param {string} database */
function confirmUnsubscribe(database) {
  const force = h("input", { type: "checkbox" });
  const override = h("div");
  openDialog({
    title: "Unsubscribe",
    body: [h("p", {}, `Delete this node's copy of ${database}? The other subscribers keep theirs.`), override],
    action: h("button", { class: "danger" }, "Unsubscribe"),
    async submit() {
      await unsubscribe(database, force.checked).catch((error) => {
        // Offered only with the node's account of what would be lost.
        if (hasCode(error, "would_lose"))
          override.replaceChildren(checkField(force, "Delete it anyway, and lose what only this node has (`--force`)"));
        throw error;
      });
      toast("ok", `Unsubscribed from ${database}`);
    },
  });
}
