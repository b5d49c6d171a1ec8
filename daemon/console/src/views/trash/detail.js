// The lost versions of one key or file, each of which can be restored.

/** @import { Database, Version } from "../../api/database.js" */
/** @import { Session } from "../../api/session.js" */
/** @import { Loss } from "../../api/trash.js" */
/** @import { Bytes } from "../../lib/bytes.js" */
/** @import { Child } from "../../lib/dom.js" */
/** @import { Context } from "../index.js" */
import { newRequestId } from "../../api/database.js";
import { findFile, partOf } from "../../api/files.js";
import { listTrash, undo } from "../../api/trash.js";
import { openDialog } from "../../components/dialog.js";
import { difference } from "../../components/difference.js";
import { describeWrite, toast } from "../../components/feedback.js";
import { downloadButton, valuePreview } from "../../components/value.js";
import { badge, button, card, empty, link, muted, row, withCode } from "../../components/widgets.js";
import { decode, isEqual } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { date, printable } from "../../lib/format.js";
import { folderOf } from "../../lib/paths.js";
import { openUndoOfChange, SKIP_REASONS } from "./undo.js";

const MAX_SHOWN_VERSIONS = 10;

/** @type {Record<string, string>} */
const LOSSES = { deleted: "Deleted", replaced: "Replaced", expiring: "Set to expire" };

/** @type {(loss: Loss, session: Session) => Child[]} */
export function whatHappened({ loss, remover, remover_name, lost_ms }, session) {
  const device = remover ? ` on ${session.nameOf(remover, remover_name)}` : "";
  return [`${LOSSES[loss] ?? loss}${device}, `, h("time", {}, date(lost_ms))];
}

/** @type {(context: Context, readOnly: boolean) => Promise<HTMLElement>} */
export async function lossDetail(context, readOnly) {
  const { key, kind, db } = context.route;
  if (!key) return card("Earlier versions", null, empty("Nothing selected", "Select an entry to see or restore it."));
  const { panels, exists, hasMore } = await (kind === "file" ? lostFiles : lostValues)(context, key, readOnly);
  const target = kind === "file" ? { view: "files", db, key } : { view: "keys", db, key, folder: folderOf(key) };
  const more = hasMore && muted(withCode("The trash has more versions, which `kvdb trash --json` lists."));
  const none = panels.length === 0 && empty("Not in the trash", "The trash has no earlier version of this.");
  const body = h("div", { class: "stack padded versions" }, panels, more, none);
  return card(printable(key), exists && link(target, "Open the current version"), body);
}

/** @typedef {(context: Context, key: string, readOnly: boolean) => Promise<{panels: HTMLElement[], exists: boolean, hasMore: boolean}>} Loader */

/** @type {(session: Session, loss: Loss, actions: Child[], preview?: Child[]) => HTMLElement} */
const panel = (session, loss, actions, preview = []) =>
  h(
    "article",
    { class: "stack", "data-key": `${loss.dot} ${loss.key}` },
    h("div", { class: "row spread" }, h("strong", {}, whatHappened(loss, session)), row(actions)),
    muted(`Written ${date(loss.written_ms)}`),
    preview,
  );

/** @type {(context: Context, loss: Loss, readOnly: boolean) => Child} */
function undoChangeButton({ session, database }, loss, readOnly) {
  const open = () => openUndoOfChange(database, session.root, loss, whatHappened(loss, session));
  return session.canWrite && button("Undo whole change", open, undefined, readOnly);
}

/** @type {Loader} */
async function lostValues(context, key, readOnly) {
  const { session, database, signal } = context;
  const [{ losses, next }, current] = await Promise.all([
    listTrash(database, { key }, signal),
    database.versions(key, signal),
  ]);
  const panels = losses.slice(0, MAX_SHOWN_VERSIONS).map((loss) => {
    const undoChange = undoChangeButton(context, loss, readOnly);
    if (loss.value === undefined)
      return panel(session, loss, [muted("The trash no longer has its content."), undoChange]);
    const bytes = decode(loss.value, loss.encoding ?? "utf8");
    const isCurrent = current[0]?.expires_ms === null && isEqual(current[0].bytes, bytes);
    const restore =
      session.canWrite && button("Restore", () => restoreValue(database, key, bytes, current), "primary", readOnly);
    const actions = [downloadButton(key, bytes), undoChange, isCurrent ? badge("ok", "same as now") : restore];
    return panel(session, loss, actions, valuePreview(bytes, `${loss.dot} ${key}`));
  });
  return { panels, exists: current.length > 0, hasMore: next !== null || losses.length > panels.length };
}

/**
 * Writes the bytes that the user has seen. An undo takes only the winner of the versions that were lost together.
 * @type {(database: Database, key: string, bytes: Bytes, current: Version[]) => void}
 */
function restoreValue(database, key, bytes, current) {
  const requestId = newRequestId();
  const write = () => database.replace(key, current, { bytes, expires_ms: null, lifetime: {} }, requestId);
  const [winner] = current;
  if (!winner) return restore(key, write);
  const fate = current.every((version) => version.expires_ms === null)
    ? "goes to the trash"
    : "expires, so the trash will not keep it";
  const changes = difference({ label: "Now", bytes: winner.bytes }, { label: "Restored", bytes });
  restore(key, write, [h("p", {}, `This replaces the current value, which ${fate}.`), changes]);
}

/** @type {Loader} */
async function lostFiles(context, key, readOnly) {
  const { session, database, signal } = context;
  const [{ losses, next }, current] = await Promise.all([
    listTrash(database, { prefix: key, keys_only: true }, signal),
    findFile(database, key, signal),
  ]);
  const exists = Boolean(current?.versions.length);
  const heads = losses.filter((loss) => partOf(loss.key)?.isHead && partOf(loss.key)?.file === key);
  const panels = heads.slice(0, MAX_SHOWN_VERSIONS).map((loss) => {
    const warning = exists ? [h("p", {}, "This replaces the current file, which goes to the trash.")] : undefined;
    const start = () => restore(key, () => undoFile(database, loss, exists), warning);
    const restoreButton = session.canWrite && button("Restore", start, "primary", readOnly);
    return panel(session, loss, [undoChangeButton(context, loss, readOnly), restoreButton]);
  });
  return { panels, exists, hasMore: next !== null || heads.length > panels.length };
}

/** @type {(database: Database, head: Loss, overwrite: boolean) => Promise<void>} */
async function undoFile(database, head, overwrite) {
  const { restored, unchanged, named } = await undo(database, { key: head.key, change: head.change, overwrite });
  if (restored + unchanged > 0) return;
  throw new Error(`The file was not restored: ${SKIP_REASONS[named[0]?.reason ?? "value_missing"]}.`);
}

/**
 * Asks first if there is a warning.
 * @type {(key: string, write: () => Promise<void>, warning?: Child[]) => void}
 */
function restore(key, write, warning) {
  const submit = () => write().then(() => toast("ok", `Restored ${printable(key)}`));
  const action = h("button", { class: "primary" }, "Restore");
  if (warning) openDialog({ title: `Restore ${printable(key)}`, body: warning, action, submit });
  else submit().catch((error) => toast("critical", describeWrite(error)));
}
