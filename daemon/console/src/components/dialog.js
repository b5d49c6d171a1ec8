// A modal form. It outlives page changes and failed submissions, so a draft is not lost.

/** @import { Child } from "../lib/dom.js" */
import { h, render } from "../lib/dom.js";
import { describeWrite, lastingToast } from "./feedback.js";
import { button, notice, withCode } from "./widgets.js";

/**
 * @param {object} options
 * @param {string} options.title
 * @param {Child[]} options.body
 * @param {HTMLButtonElement} options.action The submit button.
 * @param {() => Promise<void>} options.submit The dialog closes if this succeeds.
 * @param {string} [options.dismiss] The label of the other button.
 */
export function openDialog({ title, body, action, submit, dismiss = "Cancel" }) {
  const dialog = h("dialog", { "aria-label": title });
  const failure = h("div");
  const close = button(dismiss, () => dialog.close());
  const footer = h("footer", {}, close, action);
  const form = h("form", { class: "stack" }, h("h2", {}, title), body, failure, footer);
  const open = new AbortController();
  let edited = false;

  form.oninput = () => {
    edited = true;
  };
  form.onkeydown = (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = "true";
    // Closing does not cancel a request that has been sent.
    close.textContent = "Close";
    render(failure);
    try {
      await submit();
      dialog.close();
    } catch (error) {
      if (dialog.open) render(failure, notice("critical", withCode(describeWrite(error))));
      else lastingToast("critical", `${title}: ${describeWrite(error)}`);
    }
    form.ariaBusy = null;
    close.textContent = dismiss;
  };
  dialog.oncancel = () => !edited || confirm("Discard your changes?");
  dialog.onclose = () => {
    open.abort();
    dialog.remove();
  };
  addEventListener("beforeunload", (event) => edited && event.preventDefault(), { signal: open.signal });
  dialog.append(form);
  document.body.append(dialog);
  dialog.showModal();
}
