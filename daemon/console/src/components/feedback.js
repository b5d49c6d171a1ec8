// Reports errors and completed actions.

import { ApiError, hasCode } from "../api/http.js";
import { h } from "../lib/dom.js";
import { withCode } from "./widgets.js";

const TOAST_MS = 6000;

export const toasts = h("div", { class: "toasts", role: "status" });

/** @type {(tone: "ok" | "critical", text: string) => void} */
export function toast(tone, text) {
  const element = h("div", { class: `notice ${tone}` }, tone === "critical" ? withCode(text) : text);
  toasts.replaceChildren(element);
  setTimeout(() => element.remove(), TOAST_MS);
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
  return `${describe(error)} ${uncertain ? "The change may have been applied; it is safe to try again." : "Nothing was written."}`;
}
