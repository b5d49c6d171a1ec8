/**
 * Shares a browser's connections among watches. All tabs together get six HTTP/1.1 connections to a server, so six open
 * watches would block every other call.
 *
 * Two watches of visible tabs keep a connection. The others take turns on one more, and those of hidden tabs, whose timers
 * run late, on a fourth. In its turn, a watch resumes from its cursor and reads what is new. Web Locks coordinate the tabs.
 * A page without them, as one on plain HTTP from another machine, only takes short turns with pauses in between.
 */

import { IS_PAGE } from "./builtin.js";
import type { Scope } from "./scope.js";
import { after, now, Semaphore } from "./waiting.js";

const KEPT_CONNECTIONS = 2;
/** A turn ends after this time without an event. */
const QUIET_MS = 100;
const LONGEST_TURN_MS = 2000;
/** A server does not say when a watch has caught up. Some turns are long, so that a slow server's events arrive too. */
const LONG_TURN_EVERY = 32;
/** Ending a turn within a listing makes the watch list again. */
const LISTING_QUIET_MS = 10_000;
export const PAUSE_BETWEEN_TURNS_MS = 400;

const withoutLocks = new Semaphore(1);

const isHidden = () => "document" in globalThis && document.hidden;

/** Holds the lock until the scope ends. Returns false if it is taken and `wait` is false. */
function lock(name: string, wait: boolean, scope: Scope): Promise<boolean> {
  return new Promise((resolve, reject) => {
    const hold = (granted: Lock | null) => {
      resolve(granted !== null);
      return granted && new Promise<void>((release) => scope.defer(release));
    };
    navigator.locks.request(name, wait ? { signal: scope.signal } : { ifAvailable: true }, hold).catch(reject);
  });
}

/** A watch's right to one connection. It lasts as long as the scope, which it aborts at the end of a turn. */
export class Turn {
  isOver = false;
  #isKept = !IS_PAGE;
  #began = now();
  #quietMs = QUIET_MS;
  #hasCursor = false;
  #stopTimer: (() => void) | undefined;

  constructor(private readonly scope: Scope) {
    scope.defer(() => this.#stopTimer?.());
  }

  async acquire(server: string): Promise<void> {
    if (!IS_PAGE) return;
    if (!("locks" in navigator)) {
      await withoutLocks.acquire(this.scope.signal);
      this.scope.defer(() => withoutLocks.release());
    } else if (!(await this.#keep(`kvdb watch ${server}`))) {
      await lock(`kvdb watch ${server} ${isHidden() ? "hidden" : "visible"}`, true, this.scope);
    }
    this.#began = now();
  }

  async #keep(name: string): Promise<boolean> {
    for (let slot = 0; slot < KEPT_CONNECTIONS && !this.#isKept && !isHidden(); slot++) {
      this.#isKept = await lock(`${name} ${slot}`, false, this.scope);
    }
    if (this.#isKept && "document" in globalThis) {
      const giveWay = () => {
        this.#isKept &&= !isHidden();
        if (this.#stopTimer) this.extend(this.#hasCursor);
      };
      document.addEventListener("visibilitychange", giveWay);
      this.scope.defer(() => document.removeEventListener("visibilitychange", giveWay));
    }
    return this.#isKept;
  }

  /** Starts the time of a watch's nth turn, once its server has responded. */
  start(number: number, hasCursor: boolean): void {
    const isLong = number % LONG_TURN_EVERY === 0;
    this.#quietMs = isLong ? LONGEST_TURN_MS : QUIET_MS + 2 * (now() - this.#began);
    this.#began = now();
    this.extend(hasCursor);
  }

  /** Reports that events have arrived. */
  extend(hasCursor: boolean): void {
    this.#hasCursor = hasCursor;
    this.#stopTimer?.();
    const leftMs = hasCursor ? Math.min(this.#quietMs, this.#began + LONGEST_TURN_MS - now()) : LISTING_QUIET_MS;
    this.#stopTimer = after(this.#isKept || this.scope.signal.aborted ? Infinity : leftMs, () => {
      this.isOver = true;
      this.scope.abort();
    });
  }
}
