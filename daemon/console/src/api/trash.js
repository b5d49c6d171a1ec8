// Lists the trash, and puts its values back.

/** @import { Database } from "./database.js" */
/** @import { Query } from "./http.js" */
import { getJson } from "./http.js";

/** An undo copies whole files. */
const UNDO_TIMEOUT_MS = 3_600_000;
const MAX_REQUESTS = 8;
const MAX_NAMED_KEYS = 10;

/**
 * @typedef {{key: string, dot: string, length: number, loss: string, written_ms: number, lost_ms: number,
 *   remover: string | null, remover_name: string | null, change: string, value?: string, encoding?: string}} Loss
 * @typedef {{key: string, reason: string}} Skipped
 * @typedef {{restored: number, unchanged: number, skipped: Skipped[], other_values: string[], incomplete: boolean,
 *   would_restore: Loss[], next: string | null}} UndoPage
 */

/**
 * Reads a few pages, which the node sorts by key, and returns their losses newest first.
 * @type {(database: Database, query: Query, signal: AbortSignal, isEnough?: (losses: Loss[]) => boolean)
 *   => Promise<{losses: Loss[], next: string | null}>}
 */
export async function listTrash(database, query, signal, isEnough) {
  /** @type {Loss[]} */
  const losses = [];
  let after = query.after;
  for (let requests = 1; ; requests++) {
    /** @type {{entries: Loss[], next: string | null}} */
    const { entries, next } = await getJson(database.path("trash"), { query: { ...query, after }, signal });
    losses.push(...entries);
    if (!next || requests === MAX_REQUESTS || isEnough?.(losses)) {
      return { losses: losses.reverse().sort((a, b) => b.lost_ms - a.lost_ms), next };
    }
    after = next;
  }
}

/**
 * Runs an undo to its end. The result names only the first skipped keys, and in a dry run the first restored ones.
 * @type {(database: Database, query: Query) => Promise<{restored: number, unchanged: number, skipped: number,
 *   named: Skipped[], listed: Loss[], withOthers: number, incomplete: boolean}>}
 */
export async function undo(database, query) {
  /** @type {Awaited<ReturnType<typeof undo>>} */
  const total = { restored: 0, unchanged: 0, skipped: 0, named: [], listed: [], withOthers: 0, incomplete: false };
  let after;
  do {
    const options = { method: "POST", query: { ...query, after }, timeoutMs: UNDO_TIMEOUT_MS };
    /** @type {UndoPage} */
    const page = await getJson(database.path("undo"), options).catch((error) => {
      if (total.restored > 0 && !query.dry_run) error.outcome = "maybe_written";
      throw error;
    });
    total.restored += page.restored + page.would_restore.length;
    total.listed = [...total.listed, ...page.would_restore].slice(0, MAX_NAMED_KEYS);
    total.unchanged += page.unchanged;
    total.skipped += page.skipped.length;
    total.named = [...total.named, ...page.skipped].slice(0, MAX_NAMED_KEYS);
    total.withOthers += page.other_values.length;
    total.incomplete ||= page.incomplete;
    after = page.next;
  } while (after);
  return total;
}
