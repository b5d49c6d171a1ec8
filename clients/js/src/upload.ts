/** Uploads of files, whose retries continue where the last attempt has ended. */

import { IS_PAGE } from "./builtin.js";
import type { Call, Cancellable, Params } from "./call.js";
import { conclude, hasCode, KvdbError, MaybeWritten, messageOf } from "./errors.js";
import { checkedKey, checkOptions, has, required, toBytes, type Value } from "./model.js";
import type { Server } from "./server.js";
import { Sha256 } from "./sha256.js";
import type { Transport } from "./transport.js";

/** More than a server's disk or quota can have left after it has refused a chunk. */
const PROBE_BYTES = 8 << 20;

/** What a file can be stored from. A `Blob`, such as the `File` of an `<input>`, has this shape. */
export interface Sliceable {
  readonly size: number;
  slice(start: number, end?: number): { stream(): ReadableStream<Uint8Array> };
}

/** A string is the file's text, and not a path. A stream is sent only once, and only Node can send one. */
export type FileSource = Value | Sliceable | ReadableStream<Uint8Array>;

export interface PutFileOptions extends Cancellable {
  durability?: string;
}

export interface Uploaded {
  /** The id of the new version. */
  id: string;
  length: number;
  sha256: string;
  /** The number of bytes that an earlier attempt or call had stored. */
  resumed: number;
  /** The dot of the write that finished the file, for `at`. */
  dot: string | null;
}

/** The start of a file that an unfinished upload has stored. */
interface Offer {
  id: string;
  offset: number;
  sha256: string;
}

/** How far one attempt has read its source. */
interface Progress {
  hasEnded: boolean;
  failure?: KvdbError;
}

function unreadable(cause: unknown): KvdbError {
  const hint = cause instanceof Error && cause.name === "NotReadableError" ? "; it may have changed" : "";
  return new KvdbError(`cannot read the source, so the file was not stored: ${messageOf(cause)}${hint}`);
}

/** A file can exist only after an attempt has sent the end of its body. */
export class Upload {
  readonly #transport: Transport;
  readonly #call: Call;
  readonly #source: Sliceable | ReadableStream<Uint8Array>;
  /** Where the latest body began. */
  #offset = -1;
  #streamed = 0;
  /** The failure of an attempt that may have stored the file. */
  #unanswered: KvdbError | undefined;
  #mayRepeat = true;
  #refusals = 0;

  constructor(transport: Transport, key: string, source: FileSource, options: PutFileOptions) {
    checkOptions(options, ["durability", "signal"]);
    const params = { key: checkedKey(key), durability: options.durability };
    this.#transport = transport;
    this.#call = { method: "PUT", route: "files", params, signal: options.signal, isUrgent: true, isUpload: true };
    if (source instanceof ReadableStream && IS_PAGE) throw new TypeError("a page cannot upload a stream; pass a Blob");
    const isSliceable = (given: FileSource): given is Sliceable => has(given, "size") && has(given, "slice");
    this.#source = source instanceof ReadableStream || isSliceable(source) ? source : new Blob([toBytes(source)]);
  }

  async run(): Promise<Uploaded> {
    const transport = this.#transport;
    const mayRepeat = (error: KvdbError) => {
      // Another member may have space, but waiting will hardly free enough for a file.
      if (hasCode(error, "disk_full", "history_full")) this.#refusals++;
      return this.#mayRepeat && this.#unanswered?.outcome !== "written" && this.#refusals < transport.servers.length;
    };
    const rules = { mayRepeat, progress: () => this.#offset };
    try {
      return await transport.inLane(this.#call, () =>
        transport.retry(this.#call, (server) => this.#attempt(server), rules),
      );
    } catch (error) {
      if (!(error instanceof KvdbError)) throw error;
      if (!this.#unanswered) throw conclude(error);
      const details = { code: error.code, retry: error.retry, outcome: this.#unanswered.outcome };
      throw new MaybeWritten(`${error.message}; the file may have been stored`, details);
    }
  }

  /** Fails as the put would, and otherwise returns the uploads that can resume. */
  #prepare(server: Server, length: number | undefined): Promise<Offer[]> {
    const call = { ...this.#call, method: "POST", route: "uploads", params: { ...this.#call.params, length } };
    return this.#transport.attempt(server, call, async (reply) => [
      ...(await reply.json<{ uploads: Offer[] }>()).uploads,
    ]);
  }

  async #attempt(server: Server): Promise<Uploaded> {
    const source = this.#source;
    if (source instanceof ReadableStream) {
      await this.#prepare(server, undefined);
      this.#mayRepeat = false;
      return this.#send(server, {}, source).catch(async (error: unknown) => {
        if (error instanceof KvdbError && error.code === null && error.retry) await this.#throwRefusal(server);
        throw error;
      });
    }
    const offer = await this.#match(source, await this.#prepare(server, source.size));
    if (!offer && this.#unanswered) {
      // A new upload would replace the writes in between.
      this.#mayRepeat = false;
      throw this.#unanswered;
    }
    this.#offset = offer?.offset ?? 0;
    const params = { length: source.size, resume: offer?.id, offset: offer?.offset, sha256: offer?.sha256 };
    const rest = source.slice(this.#offset);
    return this.#send(server, params, IS_PAGE && rest instanceof Blob ? rest : rest.stream());
  }

  async #match(source: Sliceable, offers: Offer[]): Promise<Offer | undefined> {
    for (const offer of offers) {
      const hash = new Sha256();
      await this.#transport.scopes.run(this.#call.signal, async ({ signal }) => {
        const hashing = new WritableStream<Uint8Array>({ write: (piece) => hash.update(piece) });
        try {
          await source.slice(0, offer.offset).stream().pipeTo(hashing, { signal });
        } catch (error) {
          signal.throwIfAborted();
          throw unreadable(error);
        }
      });
      if (hash.digest() === offer.sha256) return offer;
    }
    return undefined;
  }

  async #send(server: Server, params: Params, content: Blob | ReadableStream<Uint8Array>): Promise<Uploaded> {
    // A browser does not say how much of a Blob it has sent.
    const progress: Progress = { hasEnded: content instanceof Blob };
    const reader = content instanceof Blob ? undefined : content.getReader();
    const body = reader ? this.#observe(reader, progress) : content;
    const call = { ...this.#call, params: { ...this.#call.params, ...params }, body };
    try {
      return await this.#transport.attempt(server, call, async (reply) => {
        const { id, length, sha256, resumed, dot } = await reply.json<Uploaded>();
        return { id: required(id, "id"), length, sha256, resumed, dot };
      });
    } catch (error) {
      if (progress.failure) throw progress.failure;
      if (error instanceof KvdbError && progress.hasEnded && error.outcome !== "not_written") this.#unanswered = error;
      throw error;
    } finally {
      reader?.cancel().catch(() => undefined);
    }
  }

  /** Passes on a stream, and notes how it ends. */
  #observe(reader: ReadableStreamDefaultReader<Uint8Array>, progress: Progress): ReadableStream<Uint8Array> {
    const pull = async (controller: ReadableStreamDefaultController<Uint8Array>) => {
      try {
        const { done, value } = await reader.read();
        progress.hasEnded = done;
        this.#streamed += value?.length ?? 0;
        if (done) controller.close();
        else controller.enqueue(value);
      } catch (error) {
        progress.failure = unreadable(error);
        throw error;
      }
    };
    return new ReadableStream({ pull }, { highWaterMark: 0 });
  }

  /** A server that refuses a chunk closes the connection, which can lose its response. */
  async #throwRefusal(server: Server): Promise<void> {
    await this.#prepare(server, this.#streamed + PROBE_BYTES).catch((error: unknown) => {
      if (error instanceof KvdbError && error.code !== null) throw error;
    });
  }
}
