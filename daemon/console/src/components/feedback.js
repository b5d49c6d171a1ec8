// Reports errors and completed actions.

import { ApiError, hasCode } from "../api/http.js";
import { h } from "../lib/dom.js";
import { button, withCode } from "./widgets.js";

const TOAST_MS = 6000;

export const toasts = h("div", { class: "toasts stack", role: "status" });
/** @type {HTMLElement | undefined} */
let latest;

/** @type {(tone: "ok" | "critical", text: string) => void} */
export function toast(tone, text) {
  const element = h("div", { class: `notice ${tone}` }, tone === "critical" ? withCode(text) : text);
  latest?.remove();
  latest = element;
  toasts.append(element);
  setTimeout(() => element.remove(), TOAST_MS);
}

/**
 * Stays until the user dismisses it.
 * @type {(tone: "warning" | "critical", text: string) => void}
 */
export function lastingToast(tone, text) {
  const dismiss = button("Dismiss", () => element.remove());
  const element = h("div", { class: `notice ${tone}` }, h("p", {}, withCode(text)), h("footer", {}, dismiss));
  toasts.append(element);
}

/** @param {unknown} error */
export function describe(error) {
  const text = error instanceof Error ? error.message : String(error);
  return text.replace(/^./, (first) => first.toUpperCase()).replace(/\.?$/, ".");
}

/**
 * Also says whether the write may exist.
 * @param {unknown} error
 */
export function describeWrite(error) {
  if (hasCode(error, "condition_failed")) return "Another client changed this key, so nothing was written.";
  const uncertain = error instanceof ApiError && error.outcome !== "not_written";
  const text = describe(error);
  if (uncertain) return `${text} The change may have been applied; it is safe to try again.`;
  return /nothing was written/i.test(text) ? text : `${text} Nothing was written.`;
}
