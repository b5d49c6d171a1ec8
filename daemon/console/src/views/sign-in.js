// Asks for a token. The dialog opens above the page, so an expired token does not cost a draft.

import { hasCode, token } from "../api/http.js";
import { readGrant } from "../api/session.js";
import { describe } from "../components/feedback.js";
import { field, muted, notice, row } from "../components/widgets.js";
import { h, render } from "../lib/dom.js";

const REJECTED = "This token is unknown, expired or revoked.";

/** Resolves once the node has accepted a token. */
export function signIn() {
  const input = h("input", { type: "password", required: true, autocomplete: "off", pattern: "[ -~]+" });
  const failure = h("div", {}, token.get() && notice("warning", REJECTED));
  const form = h(
    "form",
    { class: "stack" },
    row(h("img", { src: "icon.svg", alt: "", width: 28 }), h("h2", {}, "Sign in to kvdb")),
    field("Token", input),
    failure,
    h("button", { class: "primary" }, "Sign in"),
    muted(
      "The token stays in this tab. An administrator can create one with ",
      h("code", {}, "kvdb token create"),
      ". If you run this node and have created none, run ",
      h("code", {}, "kvdb console"),
      " instead.",
    ),
  );
  const dialog = h("dialog", { class: "sign-in", "aria-label": "Sign in", closedby: "none" }, form);
  token.clear();
  form.onsubmit = async (event) => {
    event.preventDefault();
    token.set(input.value.trim());
    try {
      await readGrant();
      dialog.close();
    } catch (error) {
      token.clear();
      render(failure, notice("critical", hasCode(error, "unauthorized") ? REJECTED : describe(error)));
    }
  };
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.onclose = () => resolve(dialog.remove());
  });
}
