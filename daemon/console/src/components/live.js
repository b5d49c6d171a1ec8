// A region that reloads itself. After a failure it keeps its last content, dimmed, under the error.

/** @import { Database } from "../api/database.js" */
/** @import { Child } from "../lib/dom.js" */
import { hasCode } from "../api/http.js";
import { loadAndAwaitChange } from "../api/watch.js";
import { h, render } from "../lib/dom.js";
import { poll } from "../lib/poll.js";
import { currentRoute } from "../lib/route.js";
import { describe } from "./feedback.js";
import { link, muted, notice, withCode } from "./widgets.js";

const POLL_PAUSE_MS = 2000;
const CHANGE_PAUSE_MS = 500;

/**
 * @param {AbortSignal} signal
 * @param {() => Promise<Child[]>} load
 * @param {{database: Database, folder: string}} [watched] Reload when this changes, instead of at a fixed interval.
 */
export function live(signal, load, watched) {
  const status = h("div", {}, muted("Loading…"));
  const content = h("div", { class: "stack" });

  async function reload() {
    try {
      render(content, await load());
      render(status);
      content.classList.remove("outdated");
      content.dispatchEvent(new Event("loaded", { bubbles: true }));
    } catch (error) {
      const route = currentRoute();
      const offerStale = route.db && !route.stale && hasCode(error, "not_ready", "not_enough_holders");
      const stale = offerStale && link({ ...route, stale: "true" }, "Read without a quorum");
      render(status, notice("critical", withCode(describe(error)), " Retrying. ", stale));
      content.classList.add("outdated");
    }
  }

  if (watched)
    poll(() => loadAndAwaitChange(watched.database, watched.folder, reload, signal), CHANGE_PAUSE_MS, signal);
  else poll(reload, POLL_PAUSE_MS, signal);
  return h("div", { class: "stack" }, status, content);
}
