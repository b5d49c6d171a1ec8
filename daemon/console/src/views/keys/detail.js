// The selected key: its value and actions, or its siblings if it has a conflict. Also the sum of a counter.

/** @import { Database, Version } from "../../api/database.js" */
/** @import { Context } from "../index.js" */
import { isConflict, newRequestId } from "../../api/database.js";
import { openDialog } from "../../components/dialog.js";
import { describe, describeWrite, toast } from "../../components/feedback.js";
import { downloadButton, valuePreview, versionFacts } from "../../components/value.js";
import { badge, button, card, empty, muted, row } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { integer, printable } from "../../lib/format.js";
import { openEditor } from "./editor.js";

/** @type {(context: Context, versions: Version[], readOnly: boolean) => HTMLElement} */
export function keyDetail(context, versions, readOnly) {
  const { session, database, route } = context;
  const { key } = route;
  const [winner] = versions;
  if (!key) return card("Value", null, empty("No key selected", "Select a key to see its value."));
  if (!winner) return card(printable(key), null, empty("Key not found", "It may have been deleted or have expired."));
  const conflict = isConflict(versions);
  const actions = row(
    !conflict && downloadButton(key, winner.bytes),
    session.canWrite && [
      button(conflict ? "Merge" : "Edit", () => openEditor(database, { key, versions }), undefined, readOnly),
      button("Delete", () => confirmDelete(database, key, versions), "danger", readOnly),
    ],
  );
  const body = conflict
    ? h("div", { class: "siblings padded" }, siblingPanels(context, key, versions, readOnly))
    : h("div", { class: "stack padded" }, valuePreview(winner.bytes), versionFacts(winner, session));
  return card(printable(key), actions, body);
}

/** @type {(context: Context, key: string) => Promise<HTMLElement>} */
export async function counterCard({ database, signal }, key) {
  // The subtotals must stay visible if one of them is invalid.
  const sum = await database
    .counter(key, signal)
    .then((value) => h("strong", { class: "sum" }, integer(value)), describe);
  return card(`Counter ${printable(key)}`, muted("The sum of its subtotals"), h("p", { class: "padded" }, sum));
}

/** @type {(context: Context, key: string, versions: Version[], readOnly: boolean) => HTMLElement[]} */
function siblingPanels({ session, database }, key, versions, readOnly) {
  return versions.map((version, index) => {
    const requestId = newRequestId();
    const keep = () =>
      database.replace(key, versions, version, requestId).then(
        () => toast("ok", `Resolved ${printable(key)}`),
        (error) => toast("critical", describeWrite(error)),
      );
    return h(
      "article",
      { class: "stack", "data-key": `${key} ${version.dot}` },
      row(index === 0 ? badge("info", "winner") : badge("neutral", "sibling")),
      valuePreview(version.bytes),
      versionFacts(version, session),
      row(session.canWrite && button("Keep this value", keep, "primary", readOnly), downloadButton(key, version.bytes)),
    );
  });
}

/** @type {(database: Database, key: string, versions: Version[]) => void} */
function confirmDelete(database, key, versions) {
  const requestId = newRequestId();
  openDialog({
    title: "Delete key",
    body: [h("p", {}, "Delete ", h("code", {}, printable(key)), ` from ${database.name}? This cannot be undone.`)],
    action: h("button", { class: "danger" }, "Delete"),
    async submit() {
      await database.replace(key, versions, null, requestId);
      toast("ok", `Deleted ${printable(key)}`);
    },
  });
}
