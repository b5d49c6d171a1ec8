// The key browser. It reads one page of one folder at a time, whatever the size of the database.

/** @import { Database } from "../../api/database.js" */
/** @import { Context } from "../index.js" */
import { entryList } from "../../components/entries.js";
import { describe, toast } from "../../components/feedback.js";
import { live } from "../../components/live.js";
import { button, card, empty, link, muted, pager } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { printable } from "../../lib/format.js";
import { asFolder, folderOf, normalize } from "../../lib/paths.js";
import { navigate } from "../../lib/route.js";
import { keyDetail } from "./detail.js";
import { openEditor } from "./editor.js";

const PAGE_ENTRIES = 100;

/** @param {unknown} error */
const report = (error) => toast("critical", describe(error));

/** @param {Context} context */
export function keysPage(context) {
  const { session, database, route, signal } = context;
  const folder = asFolder(route.folder ?? session.root);
  const query = { prefix: folder, delimiter: "/", after: route.after, limit: PAGE_ENTRIES };

  async function previousPage() {
    navigate({ ...route, after: await entryBefore(database, folder, route.after, PAGE_ENTRIES) });
  }

  async function load() {
    const [{ entries, next }, versions] = await Promise.all([
      database.list("list", query, signal),
      route.key ? database.versions(route.key, signal) : [],
    ]);
    const list =
      entries.length > 0
        ? entryList(entries, route, folder)
        : empty("No keys here", "New keys appear as they are written.");
    const previous = button("Previous", () => previousPage().catch(report));
    const contents = card("Contents", muted(`${entries.length} shown`), list, pager(route, next, previous));
    return [h("div", { class: route.key ? "split selected" : "split" }, contents, keyDetail(context, versions))];
  }

  const create = () => openEditor(database, { key: folder, onSaved: (key) => goTo(context, key).catch(report) });
  const toolbar = [
    breadcrumbs(context, folder),
    goToForm(context, folder),
    session.canWrite && button("New key", create, "primary"),
  ];
  return h("div", { class: "stack" }, h("div", { class: "row" }, toolbar), live(signal, load, { database, folder }));
}

/** @type {(context: Context, folder: string) => HTMLElement} */
function breadcrumbs({ session, database, route }, folder) {
  const segments = folder.split("/").slice(0, -1);
  const crumbs = segments.flatMap((segment, index) => {
    const path = asFolder(segments.slice(0, index + 1).join("/"));
    const label = printable(segment) || database.name;
    const target = { ...route, folder: path, after: undefined, key: undefined };
    return [path.startsWith(session.root) ? link(target, label) : muted(label), muted("/")];
  });
  return h("nav", { class: "row breadcrumbs", "aria-label": "Path" }, crumbs);
}

/** @type {(context: Context, folder: string) => HTMLElement} */
function goToForm(context, folder) {
  const input = h("input", {
    type: "search",
    "aria-label": "Go to",
    placeholder: "Go to a name or /path",
    required: true,
  });
  const form = h("form", { role: "search" }, input);
  form.onsubmit = (event) => {
    event.preventDefault();
    goTo(context, input.value.startsWith("/") ? input.value : folder + input.value).catch(report);
  };
  return form;
}

/**
 * Opens a folder, or the page on which a name sorts, and selects the key of that name if it exists.
 * @type {(context: Context, text: string) => Promise<void>}
 */
async function goTo({ database, route }, text) {
  const path = normalize(text);
  const folder = folderOf(path);
  if (path === folder) return navigate({ ...route, folder, after: undefined, key: undefined });
  const [after, versions] = await Promise.all([entryBefore(database, folder, path, 1), database.versions(path)]);
  navigate({ ...route, folder, after, key: versions.length > 0 ? path : undefined });
}

/** @type {(database: Database, folder: string, path: string | undefined, distance: number) => Promise<string | undefined>} */
async function entryBefore(database, folder, path, distance) {
  const query = { prefix: folder, delimiter: "/", reverse: true, after: path, limit: distance };
  return (await database.list("list", query)).entries[distance - 1]?.path;
}
