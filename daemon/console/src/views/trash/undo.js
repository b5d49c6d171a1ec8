// Puts back all that a folder has lost in a recent period, or in one change.

/** @import { Database } from "../../api/database.js" */
/** @import { Query } from "../../api/http.js" */
/** @import { Loss } from "../../api/trash.js" */
/** @import { Child } from "../../lib/dom.js" */
import { partOf } from "../../api/files.js";
import { undo } from "../../api/trash.js";
import { openDialog } from "../../components/dialog.js";
import { lastingToast, toast } from "../../components/feedback.js";
import { button, checkField, field, muted, notice, withCode } from "../../components/widgets.js";
import { h, render } from "../../lib/dom.js";
import { date, plural, printable } from "../../lib/format.js";
import { asFolder } from "../../lib/paths.js";

const UNITS_MS = { minutes: 60_000, hours: 3_600_000, days: 86_400_000 };

/** @type {Record<string, string>} */
export const SKIP_REASONS = {
  has_value: "it has other content now",
  changed: "it was changed meanwhile",
  value_missing: "the trash no longer has all of it",
  too_new: "the trash has no content from before that period",
};

/** @type {(database: Database, root: string) => void} */
export function openUndo(database, root) {
  const folder = h("input", { required: true, value: root, spellcheck: "false" });
  const count = h("input", { required: true, type: "number", min: 1, max: 9999, value: 10 });
  const units = Object.entries(UNITS_MS).map(([name, value]) => h("option", { value }, name));
  const unit = h("select", {}, units);
  const overwrite = h("input", { type: "checkbox" });
  const query = () => {
    const within_ms = count.valueAsNumber * Number(unit.value);
    return { prefix: asFolder(folder.value), within_ms, overwrite: overwrite.checked };
  };
  openDialog({
    title: `Undo recent changes in ${database.name}`,
    body: [
      h(
        "p",
        {},
        "What was deleted in this period comes back on all devices, with its last content. What was added stays.",
      ),
      h("div", { class: "row" }, field("In the last", count), field("Unit", unit)),
      muted("Choose a period that begins just before the mistake. It counts from when a change reached this device."),
      field("Folder", folder),
      checkField(overwrite, "Also undo edits, which replaces the current content"),
      preview(database, query),
    ],
    action: h("button", { class: "primary" }, "Undo"),
    async submit() {
      report(await undo(database, query()), "that folder and period");
    },
  });
}

/** @type {(database: Database, root: string, loss: Loss, description: Child[]) => void} */
export function openUndoOfChange(database, root, loss, description) {
  // Otherwise the undo would skip the very key that the user has selected.
  const overwrite = h("input", { type: "checkbox", checked: loss.loss !== "deleted" });
  const query = () => ({ prefix: root, change: loss.change, overwrite: overwrite.checked });
  openDialog({
    title: "Undo the whole change",
    body: [
      h("p", {}, h("code", {}, printable(partOf(loss.key)?.file ?? loss.key)), h("br"), muted(description)),
      h("p", {}, "All that this change deleted comes back on all devices. What it added stays."),
      checkField(overwrite, "Also undo edits, which replaces the current content"),
      preview(database, query),
    ],
    action: h("button", { class: "primary" }, "Undo"),
    async submit() {
      report(await undo(database, query()), "that change");
    },
  });
}

/**
 * A button that lists what the undo would restore.
 * @type {(database: Database, query: () => Query) => HTMLElement}
 */
function preview(database, query) {
  const result = h("div", { class: "stack", role: "status" });
  async function show() {
    const { restored, listed } = await undo(database, { ...query(), dry_run: true });
    const items = listed.map(({ key, written_ms }) =>
      h("li", {}, h("code", {}, printable(key)), " ", muted(`written ${date(written_ms)}`)),
    );
    const more = restored > listed.length && h("li", {}, "…");
    render(result, h("p", {}, `${plural(restored, "item")} would return.`), h("ul", {}, items, more));
  }
  const start = () => show().catch((error) => render(result, notice("critical", withCode(error.message))));
  return h("div", { class: "stack" }, h("div", { class: "row" }, button("Preview", start)), result);
}

/** @type {(result: Awaited<ReturnType<typeof undo>>, selection: string) => void} */
function report({ restored, unchanged, skipped, named, withOthers, incomplete }, selection) {
  if (restored + unchanged + skipped === 0) {
    const gap = incomplete ? " It may lack changes of that time, so also try another device." : "";
    throw new Error(`The trash has nothing from ${selection}.${gap}`);
  }
  const names = named.map(({ key, reason }) => `${printable(key)} (${SKIP_REASONS[reason] ?? reason})`);
  const warnings = [
    skipped > 0 && `Skipped ${plural(skipped, "item")}: ${names.join(", ")}${skipped > names.length ? ", …" : "."}`,
    withOthers > 0 && `The trash also has other versions of ${plural(withOthers, "item")}.`,
    incomplete && "This device's trash may lack changes of that time, so check the result.",
  ].filter(Boolean);
  const done = `Restored ${plural(restored, "item")}.${unchanged > 0 ? ` ${plural(unchanged, "item")} needed no change.` : ""}`;
  if (warnings.length > 0) lastingToast("warning", [done, ...warnings].join(" "));
  else toast("ok", done);
}
