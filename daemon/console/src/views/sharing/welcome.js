// Tells the user of a peer that shares nothing yet how to begin.

/** @import { Context } from "../index.js" */
import { button, card, muted, row, withCode } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { openSubscribe } from "./subscribe.js";
import { openShare } from "./tickets.js";

/** @param {Context} context */
export function welcome({ session }) {
  /** @type {(title: string, text: string, action: HTMLElement, command: string) => HTMLElement} */
  const way = (title, text, action, command) =>
    card(
      title,
      null,
      h("div", { class: "stack padded" }, h("p", {}, text), row(session.isAdmin && action, muted(withCode(command)))),
    );
  return h(
    "div",
    { class: "stack" },
    h(
      "p",
      {},
      h("strong", {}, "This device has no data yet. "),
      "A database holds your notes, photos or other data. Each device that shares it has a full copy, also offline.",
    ),
    h(
      "div",
      { class: "columns" },
      way(
        "Start on this device",
        "Name a new database. You get a ticket: a secret line of text that lets another device of yours, or of somebody else, join.",
        button("Share", () => openShare("", session), "primary"),
        "or run `kvdb share notes`",
      ),
      way(
        "Join another device",
        "Paste the ticket from the device that shares. You see what it is for before this device downloads anything.",
        button("Subscribe", () => openSubscribe(session), "primary"),
        "or run `kvdb subscribe TICKET`",
      ),
    ),
  );
}
