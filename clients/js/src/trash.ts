/** The trash of a standalone node, and undo. */

import type { Call, Cancellable, Params } from "./call.js";
import { type Bytes, camelCase } from "./encoding.js";
import { KvdbError, MaybeWritten } from "./errors.js";
import { checkedKey, checkedMs, checkOptions, decodeValue, MAX_TTL_MS } from "./model.js";
import type { Transport } from "./transport.js";

export interface LostValue {
  key: string;
  /** Null if the server no longer has the bytes. */
  value: Bytes | null;
  dot: string;
  /** `expiring` if a touch gave the value an expiry. */
  loss: "deleted" | "replaced" | "expiring";
  /** When it was written, in Unix time by its writer's clock. */
  writtenMs: number;
  /** When the server lost it, in Unix time by its own clock. */
  lostMs: number;
  /** The peer id of the node that removed it, if the server knows that. */
  remover: string | null;
  removerName: string | null;
  /** The id of the batch or prefix deletion that removed it. On one server, a greater id is later. */
  change: string;
}

export interface TrashOptions extends Cancellable {
  /** List this one key, and not the keys below it. */
  exact?: boolean;
}

export interface UndoOptions extends Cancellable {
  /** Cover the losses since this time, or within this many milliseconds. */
  since?: Date | number;
  /** In place of `since`: restore exactly what this write removed, up to 1,000 keys or 1 MiB in each atomic batch. */
  change?: string;
  /** Also restore a key that has a value now. With `since`, each key gets its latest value from before that time. */
  overwrite?: boolean;
  /** Discard the replaced values if the trash cannot hold them. Without it, such an undo fails before it writes. */
  force?: boolean;
  /** Write nothing, and fill `wouldRestore`. */
  dryRun?: boolean;
  durability?: string;
}

/** The result of an undo, which is empty if the trash had no matching value. */
export interface Undone {
  restored: number;
  /** The number of keys that already had their value. */
  unchanged: number;
  skipped: { key: string; reason: "has_value" | "changed" | "value_missing" | "too_new" }[];
  /** The keys for which the trash also has a different value, lost with or after the chosen one. */
  otherValues: string[];
  /** The trash may lack losses of that time, so keys may be missing or have older values. */
  incomplete: boolean;
  /** In a dry run, the values that would return. */
  wouldRestore: Omit<LostValue, "value">[];
}

type LostRecord = Omit<LostValue, "value"> & { value?: string; encoding?: string };

/** A server of release 0.8.0 has no dry runs. */
type UndoPage = Omit<Undone, "wouldRestore"> & Partial<Undone> & { next: string | null };

async function ask<T>(transport: Transport, call: Call): Promise<T> {
  transport.checkOneServer("each standalone node has its own trash, and a fleet has only its backups");
  return camelCase(await transport.json(call)) as T;
}

export async function* trashPages(
  transport: Transport,
  key: string,
  options: TrashOptions,
): AsyncGenerator<LostValue[], void> {
  checkOptions(options, ["exact", "signal"]);
  const params: Params = { [options.exact ? "key" : "prefix"]: checkedKey(key) };
  do {
    const call = { method: "GET", route: "trash", params, signal: options.signal };
    const page = await ask<{ entries: LostRecord[]; next: string | null }>(transport, call);
    yield page.entries.map(({ encoding, value, ...rest }) => ({ ...rest, value: decodeValue({ encoding, value }) }));
    params.after = page.next;
  } while (params.after);
}

export async function emptyTrash(transport: Transport): Promise<number> {
  const call: Call = {
    method: "DELETE",
    route: "trash",
    effect: "the trash may have been emptied",
    repeat: "unless_written",
  };
  return (await ask<{ erased: number }>(transport, call)).erased;
}

export async function undo(transport: Transport, keys: Params, options: UndoOptions): Promise<Undone> {
  checkOptions(options, ["since", "change", "overwrite", "force", "dryRun", "durability", "signal"]);
  const { since, change, overwrite, force, dryRun, durability, signal } = options;
  if (change !== undefined && typeof change !== "string") throw new TypeError("change must be that of a trash entry");
  if (since !== undefined && change !== undefined) throw new TypeError("since and change are mutually exclusive");
  if ("prefix" in keys && since === undefined && change === undefined)
    throw new TypeError("give either since or change");
  const params: Params = { ...keys, change, overwrite, force, dry_run: dryRun, durability };
  if (since instanceof Date) params.since_ms = checkedMs("since", Math.max(since.getTime(), 0), 0);
  else if (since !== undefined) params.within_ms = checkedMs("since", since, 0, MAX_TTL_MS);
  const effect = "some keys may have been restored";
  const call: Call = { method: "POST", route: "undo", params, signal, effect, repeat: "unless_written" };
  const total: Undone = {
    restored: 0,
    unchanged: 0,
    skipped: [],
    otherValues: [],
    incomplete: false,
    wouldRestore: [],
  };
  do {
    const page = await ask<UndoPage>(transport, call).catch((error: unknown) => {
      if (!(error instanceof KvdbError) || !total.restored) throw error;
      throw new MaybeWritten(`the undo stopped after ${total.restored} keys: ${error.message}`, error);
    });
    total.restored += page.restored;
    total.unchanged += page.unchanged;
    total.skipped.push(...page.skipped);
    total.otherValues.push(...page.otherValues);
    total.wouldRestore.push(...(page.wouldRestore ?? []));
    total.incomplete ||= page.incomplete;
    params.after = page.next;
  } while (params.after);
  return total;
}
