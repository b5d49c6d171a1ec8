/** A copy of the keys below a prefix, which a watch keeps current. It follows the rules in clients/README.md. */

import type { Cancellable } from "./call.js";
import { compareKeys } from "./encoding.js";
import { isTemporary, KvdbError } from "./errors.js";
import { get } from "./keys.js";
import { checkOptions, type Entry, normalKey } from "./model.js";
import type { Scope } from "./scope.js";
import type { Transport } from "./transport.js";
import { sleep } from "./waiting.js";
import { Watch, type WatchEvent } from "./watch.js";

/** The map lists again once this many events more than it has keys have arrived without being applied. */
const MAX_UNAPPLIED_EVENTS = 32_768;
const RELIST_PAUSE_MS = 1000;
/** The event that a miss waits for may never come, as when an older sibling wins again. */
const REFETCH_MS = 1000;
const FILE_PART = /^\/kvdb-file-[0-9a-f]{32}(\/\d{8}-[0-9a-f]{32})?$/;

export interface LocalMapOptions extends Cancellable {
  /** Also update an entry's `siblings` when a losing value arrives or goes. */
  siblings?: boolean;
}

interface Subscriber {
  onChange: (entries: ReadonlyMap<string, Entry>) => void;
  onError: ((error: Error) => void) | undefined;
}

/** A fetch that was ahead of the watch. Until the watch catches up, further fetches would miss too. */
interface Miss {
  key: string;
  found: Entry | null;
  /** The watch has passed the fetch once it reports a value of the key with a later time. */
  time: Date;
}

/** Whether the key is a file's head or chunk, as docs/design/formats.md defines them. */
function isFilePart(key: string): boolean {
  const start = key.indexOf("/kvdb-file-");
  return start > 0 && FILE_PART.test(key.slice(start));
}

/** The events that readers do not see yet. */
class Pending {
  /** Null is a delete. */
  readonly changes = new Map<string, Entry | null>();
  /** The entries whose values were too large for their events, and have yet to be fetched. */
  readonly #large = new Map<string, Entry>();
  #miss: Miss | undefined;
  #refetchAt = 0;

  add(key: string, entry: Entry | null): void {
    if (!entry || entry.value.length === entry.size) {
      this.#settle(key, entry);
      return;
    }
    this.#large.set(key, entry);
    if (this.#miss?.key !== key) return;
    const { found, time } = this.#miss;
    // The event's expiry and sibling count can be newer than the fetched ones.
    if (found?.dot === entry.dot) this.#settle(key, Object.assign(entry, { value: found.value }));
    else if (entry.time > time) this.#miss = undefined;
  }

  /** After a miss, the time until `complete` is due even without an event. */
  get refetchDelayMs(): number | undefined {
    return this.#miss && Math.max(0, this.#refetchAt - performance.now());
  }

  /** Fetches the large values at the end of a batch. Returns whether the changes can be applied. */
  async complete(transport: Transport, signal: AbortSignal): Promise<boolean> {
    if (this.#miss && performance.now() < this.#refetchAt) return false;
    for (const [key, { dot, time }] of this.#large) {
      const found = await get(transport, "GET", key, { at: dot, signal });
      if (found?.dot !== dot) {
        // A lagging watch reaches the key's first miss soonest.
        if (this.#miss?.key !== key) this.#miss = { key, found, time: found && found.time > time ? found.time : time };
        this.#refetchAt = performance.now() + REFETCH_MS;
        return false;
      }
      this.#settle(key, found);
    }
    return true;
  }

  #settle(key: string, entry: Entry | null): void {
    this.changes.set(key, entry);
    this.#large.delete(key);
    if (this.#miss?.key === key) this.#miss = undefined;
  }
}

/** Resolves to null if the promise takes longer. */
function within<T>(ms: number, promise: Promise<T>): Promise<T | null> {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => resolve(null), ms);
    void promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}

/** Yields a watch's events, and null whenever none arrives within `timeoutMs()`. Closes the watch at the end. */
async function* eventsOrTimeouts(watch: Watch, timeoutMs: () => number | undefined): AsyncGenerator<WatchEvent | null> {
  let next: ReturnType<Watch["next"]> | undefined;
  try {
    for (;;) {
      next ??= watch.next();
      const ms = timeoutMs();
      const result = await (ms === undefined ? next : within(ms, next));
      if (result?.done) return;
      if (result) next = undefined;
      yield result?.value ?? null;
    }
  } finally {
    watch.close();
  }
}

/** Reports an error as uncaught, without disturbing the caller. */
function report(error: unknown): void {
  queueMicrotask(() => {
    throw error;
  });
}

/**
 * The entries below a prefix, by their full keys. It applies each batch at once, and keeps its contents during an outage.
 * It leaves out the keys that store files. Once it is closed or has failed for good, reads throw.
 */
export class LocalMap {
  readonly #transport: Transport;
  readonly #scope: Scope;
  readonly #entries = new Map<string, Entry>();
  readonly #subscribers = new Set<Subscriber>();
  #snapshot: ReadonlyMap<string, Entry> | undefined;
  #isConnected = false;
  #isListed = false;
  /** Ends the wait for the first listing. */
  #onFirstListing: (() => void) | undefined;

  private constructor(transport: Transport, scope: Scope) {
    this.#transport = transport;
    this.#scope = scope;
  }

  /** @internal */
  static async open(transport: Transport, prefix: string, options: LocalMapOptions): Promise<LocalMap> {
    checkOptions(options, ["siblings", "signal"]);
    const map = new LocalMap(transport, transport.scopes.open(options.signal));
    await new Promise<void>((resolve) => {
      map.#onFirstListing = resolve;
      void map.#run(prefix, options.siblings).then(resolve);
    });
    map.#scope.signal.throwIfAborted();
    return map;
  }

  /** Whether the map has lost its server, or is listing again. Even a connected map lags behind the latest writes. */
  get stale(): boolean {
    return !this.#isConnected || !this.#isListed || this.#scope.signal.aborted;
  }

  get(key: string): Entry | undefined {
    this.#scope.signal.throwIfAborted();
    return this.#entries.get(normalKey(key));
  }

  /** A copy in key order that does not change. It is the same object until the contents change. */
  snapshot(): ReadonlyMap<string, Entry> {
    this.#scope.signal.throwIfAborted();
    return (this.#snapshot ??= new Map([...this.#entries].sort(([left], [right]) => compareKeys(left, right))));
  }

  /**
   * Calls `onChange` with a snapshot now, after each batch, and when `stale` changes. Returns a function that unsubscribes.
   * If the map fails for good, `onError` gets the error. Without `onError`, that error is uncaught.
   */
  subscribe(onChange: Subscriber["onChange"], onError?: (error: Error) => void): () => void {
    const subscriber = { onChange, onError };
    onChange(this.snapshot());
    this.#subscribers.add(subscriber);
    return () => this.#subscribers.delete(subscriber);
  }

  close(): void {
    this.#scope.abort(new KvdbError("the map is closed"));
  }

  async #run(prefix: string, siblings: boolean | undefined): Promise<void> {
    const { signal } = this.#scope;
    const onConnection = (isConnected: boolean) => this.#setState(isConnected, this.#isListed);
    try {
      for (;;) {
        try {
          await this.#follow(await Watch.open(this.#transport, prefix, { siblings, signal }, onConnection));
        } catch (error) {
          if (!isTemporary(error) || this.#onFirstListing) throw error;
        }
        this.#setState(false, false);
        await sleep(RELIST_PAUSE_MS, signal);
      }
    } catch (error) {
      if (signal.aborted && !this.#transport.scopes.failure) return;
      this.#scope.abort(error);
      for (const { onError = report } of this.#subscribers) onError(error as Error);
    }
  }

  async #follow(watch: Watch): Promise<void> {
    let pending = new Pending();
    let phase: "listing" | "listed" | "changes" = "listing";
    let unapplied = 0;
    let isAtEnd = false;
    for await (const event of eventsOrTimeouts(watch, () => (isAtEnd ? pending.refetchDelayMs : undefined))) {
      if (event) isAtEnd = event.batchEnd;
      if (event?.kind === "reset") {
        pending = new Pending();
        phase = "listing";
        this.#setState(this.#isConnected, false);
      } else if (event?.kind === "listed") {
        phase = "listed";
        unapplied = 0;
      } else if (event && "key" in event && !isFilePart(event.key)) {
        pending.add(event.key, event.kind === "put" ? event.entry : null);
        unapplied++;
      }
      if (phase === "listing") continue;
      if (isAtEnd && (await pending.complete(this.#transport, this.#scope.signal))) {
        this.#apply(pending, phase === "listed");
        pending = new Pending();
        phase = "changes";
        unapplied = 0;
      } else if (unapplied > this.#entries.size + MAX_UNAPPLIED_EVENTS) {
        throw new KvdbError("the keys change faster than the map can follow", { retry: true });
      }
    }
  }

  #apply(pending: Pending, isListing: boolean): void {
    if (!isListing && !pending.changes.size) return;
    if (isListing) this.#entries.clear();
    for (const [key, entry] of pending.changes) {
      if (entry) this.#entries.set(key, entry);
      else this.#entries.delete(key);
    }
    this.#snapshot = undefined;
    this.#isListed = true;
    this.#onFirstListing?.();
    this.#onFirstListing = undefined;
    this.#notify();
  }

  #setState(isConnected: boolean, isListed: boolean): void {
    const wasStale = this.stale;
    this.#isConnected = isConnected;
    this.#isListed = isListed;
    if (this.stale !== wasStale) this.#notify();
  }

  #notify(): void {
    for (const { onChange } of [...this.#subscribers]) {
      try {
        if (!this.#scope.signal.aborted) onChange(this.snapshot());
      } catch (error) {
        report(error);
      }
    }
  }
}
