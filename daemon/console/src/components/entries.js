// A list of keys and folders. It is one tab stop, within which the arrow keys move.

/** @import { Entry } from "../api/database.js" */
/** @import { Route } from "../lib/route.js" */
import { h } from "../lib/dom.js";
import { printable, size } from "../lib/format.js";
import { href } from "../lib/route.js";
import { icon } from "./icons.js";
import { badge, muted } from "./widgets.js";

/** @type {(entries: Entry[], route: Route, folder?: string) => HTMLElement} */
export function entryList(entries, route, folder = "") {
  const tabStop = entries.find(({ path }) => path === route.key) ?? entries[0];
  // Only the listing of conflicts says that a key's values differ.
  const tone = route.view === "conflicts" ? "warning" : "neutral";
  const items = entries.map(({ path, dot, length = 0, siblings = 1 }) =>
    h(
      "a",
      {
        "data-key": path,
        href: href(dot ? { ...route, key: path } : { ...route, folder: path, after: undefined, key: undefined }),
        title: printable(path),
        tabindex: path === tabStop?.path ? 0 : -1,
        "aria-current": path === route.key && "true",
      },
      icon(dot ? "value" : "folder"),
      h("code", {}, printable(path.slice(folder.length))),
      siblings > 1 && badge(tone, `${siblings} values`),
      dot && muted(size(length)),
    ),
  );
  const list = h("nav", { class: "entries", "aria-label": "Entries" }, items);
  list.onkeydown = (event) => {
    const target = {
      ArrowDown: document.activeElement?.nextElementSibling,
      ArrowUp: document.activeElement?.previousElementSibling,
      Home: list.firstElementChild,
      End: list.lastElementChild,
    }[event.key];
    if (!(target instanceof HTMLElement)) return;
    event.preventDefault();
    target.focus();
  };
  return list;
}
