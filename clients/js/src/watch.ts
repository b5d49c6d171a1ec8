/** Watches that resume at any server. */

import type { Cancellable, Params } from "./call.js";
import { lines } from "./encoding.js";
import { fromProblem, hasCode, isTemporary, KvdbError, type Problem } from "./errors.js";
import { checkedKey, checkOptions, Entry, type EntryRecord } from "./model.js";
import type { Scope } from "./scope.js";
import type { Reply } from "./server.js";
import { invalidResponse, type Transport } from "./transport.js";
import { PAUSE_BETWEEN_TURNS_MS, Turn } from "./turns.js";
import { backoff, Condition, sleep } from "./waiting.js";

const MAX_QUEUED_EVENTS = 64;

export interface WatchOptions extends Cancellable {
  /** `list` (the default) first reports the present keys, `now` only later changes, and a cursor those after its event. */
  start?: string;
  /** Watch this one key, and not the keys below it. */
  exact?: boolean;
  /** Also report a key when a losing sibling arrives or goes. */
  siblings?: boolean;
}

/**
 * `listed` ends a listing. After `reset`, discard what earlier events built: a new listing follows.
 *
 * `cursor` resumes a watch after this event, and is null within a listing. To see batches whole, collect events until one
 * has `batchEnd`. The entry of a `put` has an empty value if its `size` is over 64 KiB.
 */
export type WatchEvent = { cursor: string | null; batchEnd: boolean } & (
  { kind: "put"; key: string; entry: Entry } | { kind: "delete"; key: string } | { kind: "listed" | "reset" }
);

interface Connection {
  scope: Scope;
  turn: Turn;
  reply: Reply;
}

type Message = Partial<Record<"event" | "data" | "id", string>>;
type Data = EntryRecord & { key: string; batch_end?: boolean; error: Problem };

/** Yields the fields of each complete server-sent event. */
async function* messages(reply: Reply): AsyncGenerator<Message, void> {
  let message: Message = {};
  for await (const found of lines(reply.pieces())) {
    for (const line of found) {
      const field = /^(event|data|id): ?(.*?)\r?$/s.exec(line);
      if (field) message[field[1] as keyof Message] = field[2];
      if (line === "" || line === "\r") {
        yield message;
        message = {};
      }
    }
  }
}

/** The events of a watch, for `for await`. It reconnects for as long as failures are temporary, and throws any other. */
export class Watch implements AsyncIterableIterator<WatchEvent, undefined> {
  readonly #transport: Transport;
  readonly #params: Params;
  readonly #scope: Scope;
  readonly #onConnection: (isConnected: boolean) => void;
  readonly #queue: WatchEvent[] = [];
  readonly #changed = new Condition();
  #from: string;
  #turns = 0;
  #failure: Error | undefined;

  private constructor(transport: Transport, key: string, options: WatchOptions, onConnection: (is: boolean) => void) {
    checkOptions(options, ["start", "exact", "siblings", "signal"]);
    this.#transport = transport;
    this.#params = { [options.exact ? "key" : "prefix"]: checkedKey(key), siblings: options.siblings };
    this.#from = options.start ?? "list";
    this.#onConnection = onConnection;
    this.#scope = transport.scopes.open(options.signal);
  }

  /** @internal */
  static async open(
    transport: Transport,
    key: string,
    options: WatchOptions,
    onConnection: (isConnected: boolean) => void = () => undefined,
  ): Promise<Watch> {
    const watch = new Watch(transport, key, options, onConnection);
    try {
      void watch.#run(await watch.#connect());
    } catch (error) {
      watch.close();
      throw error;
    }
    return watch;
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async next(): Promise<IteratorResult<WatchEvent, undefined>> {
    const { signal } = this.#scope;
    while (!signal.aborted) {
      const value = this.#queue.shift();
      if (value) {
        this.#changed.notify();
        return { value, done: false };
      }
      if (this.#failure) {
        this.close();
        throw this.#failure;
      }
      await this.#changed.wait(signal).catch(() => undefined);
    }
    // The death of an embedded peer must not look like the end of its events.
    if (this.#transport.scopes.failure) throw new KvdbError(this.#transport.scopes.failure);
    return { value: undefined, done: true };
  }

  return(): Promise<IteratorResult<WatchEvent, undefined>> {
    this.close();
    return Promise.resolve({ value: undefined, done: true });
  }

  /** Ends the iteration, as leaving a `for await` does. */
  close(): void {
    this.#scope.abort(new KvdbError("the watch is closed"));
  }

  get #cursor(): string | null {
    return ["now", "list"].includes(this.#from) ? null : this.#from;
  }

  async #connect(): Promise<Connection> {
    const scope = this.#transport.scopes.open(this.#scope.signal);
    const turn = new Turn(scope);
    const params = { ...this.#params, from: this.#from };
    try {
      await turn.acquire(this.#transport.serverName);
      return await this.#transport.send({ method: "GET", route: "watch", params, signal: scope.signal }, (reply) => {
        if (!reply.header("content-type")?.startsWith("text/event-stream")) throw new TypeError("not an event stream");
        return { scope, turn, reply };
      });
    } catch (error) {
      scope.abort();
      if (!hasCode(error, "too_old") || this.#from === "list") throw error;
    }
    await this.#reset();
    return this.#connect();
  }

  async #reconnect(firstPauseMs: number): Promise<Connection> {
    const nextPause = backoff(100, 1000);
    for (let pauseMs = firstPauseMs; ; pauseMs = nextPause()) {
      await sleep(pauseMs, this.#scope.signal);
      try {
        return await this.#connect();
      } catch (error) {
        if (!isTemporary(error)) throw error;
        this.#onConnection(false);
      }
    }
  }

  async #run(first: Connection): Promise<void> {
    try {
      for (let connection = first; ;) {
        this.#onConnection(true);
        await this.#follow(connection);
        if (!connection.turn.isOver) this.#onConnection(false);
        if (this.#cursor === null) await this.#reset();
        connection = await this.#reconnect(connection.turn.isOver ? PAUSE_BETWEEN_TURNS_MS : 100 * Math.random());
      }
    } catch (error) {
      this.#failure = error as Error;
      this.#changed.notify();
    }
  }

  /** Emits the events of one connection, and leaves the position to resume from. */
  async #follow({ scope, turn, reply }: Connection): Promise<void> {
    turn.start(++this.#turns, this.#cursor !== null);
    try {
      for await (const { event: kind, data = "{}", id } of messages(reply)) {
        const record = JSON.parse(data) as Data;
        if (kind === "reset") this.#from = "list";
        if (kind === "end" || (kind === "error" && fromProblem(record.error).code === "not_ready")) {
          this.#transport.failOver(reply.server);
        }
        if (kind === "reset" || kind === "end" || kind === "error") return;
        if (id !== undefined) this.#from = id || "list";
        const cursor = this.#cursor;
        turn.extend(cursor !== null);
        // An earlier release does not mark the ends of batches.
        const change = { key: record.key, cursor, batchEnd: record.batch_end ?? this.#from !== "list" };
        if (kind === "put") await this.#emit({ kind, ...change, entry: new Entry(record.key, record) });
        if (kind === "delete") await this.#emit({ kind, ...change });
        if (kind === "listed") await this.#emit({ kind, cursor, batchEnd: true });
      }
    } catch (error) {
      this.#scope.signal.throwIfAborted();
      if (turn.isOver) return;
      if (!(error instanceof KvdbError)) throw new KvdbError(invalidResponse(reply.server, error).message);
      this.#transport.failOver(reply.server);
    } finally {
      scope.abort();
    }
  }

  #reset(): Promise<void> {
    this.#from = "list";
    return this.#emit({ kind: "reset", cursor: null, batchEnd: false });
  }

  async #emit(event: WatchEvent): Promise<void> {
    while (this.#queue.length >= MAX_QUEUED_EVENTS) await this.#changed.wait(this.#scope.signal);
    this.#queue.push(event);
    this.#changed.notify();
  }
}
