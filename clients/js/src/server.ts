/** One server: a request through `fetch`, its response, and the cause of its failure. */

import { IS_PAGE } from "./builtin.js";
import { type Bytes, decodeText, MAX_BODY_BYTES } from "./encoding.js";
import { KvdbError, messageOf, Misconfigured } from "./errors.js";
import { Liveness } from "./liveness.js";
import type { Scope, Scopes } from "./scope.js";

export type Fetch = (url: string, init: RequestInit) => Promise<Response>;
export type Body = Bytes | Blob | ReadableStream<Uint8Array>;

/** Above the longest deadline of a server, and three keep-alives of a watch. */
const RESPONSE_TIMEOUT_MS = 75_000;
const ORIGIN_CHECK_TIMEOUT_MS = 5000;
/** Behind a load balancer, the process id keeps changing, and naming one would mostly cost a second round of agreement. */
const STEADY_RESPONSES = 100;
const TLS_REFUSAL = /CERT|UNABLE_TO_|UNKNOWN_CA|DECRYPT_ERROR|HANDSHAKE_FAILURE|PROTOCOL_VERSION|WRONG_VERSION_NUMBER/;
const NO_CONNECTION = /ECONNREFUSED|CONNECT_TIMEOUT|connect|getaddrinfo/;

export interface Request {
  method: string;
  target: string;
  headers: Record<string, string>;
  body?: Body;
  /** The request is a part of an upload, whose server can hash up to 16 GiB before it responds. */
  isSlow?: boolean;
}

export function checkedUrl(text: string): string {
  if (text.includes("@")) throw new TypeError("a server's URL cannot contain credentials; pass a token");
  const url = /^[^/]+:\d+\/?$/.test(text) ? `http://${text}` : text;
  if (!/^https?:\/\/[^?#]+$/i.test(url) || !URL.canParse(url)) {
    throw new TypeError(`the server ${JSON.stringify(text)} must be a URL such as http://127.0.0.1:7070`);
  }
  return url.replace(/\/+$/, "");
}

export function checkedToken(token: string | null | undefined): string | undefined {
  if (!token) return undefined;
  if (!/^[!-~]+$/.test(token)) throw new TypeError("the token must be printable ASCII without spaces");
  return token;
}

export class Server {
  url: string;
  readonly liveness: Liveness;
  /** What its `/readyz` last reported. */
  peerId: string | null = null;
  /** Until then, the client does not move here, since the server may pass `/readyz` and still fail calls. */
  avoidUntil = -Infinity;
  hasResponded = false;
  readonly #fetch: Fetch;
  #process: string | null = null;
  /** How many more responses must have the process id before a write names it. */
  #awaited = 0;

  constructor(url: string, fetch: Fetch, probeTimeoutMs: number, scopes: Scopes, onFrozen: (server: Server) => void) {
    this.url = url;
    // A browser's `fetch` refuses to run as a method of another object.
    this.#fetch = (target, init) => fetch(target, init);
    this.liveness = new Liveness(
      probeTimeoutMs,
      (signal) => scopes.run(signal, (scope) => this.#probe({ signal: scope.signal })),
      () => onFrozen(this),
    );
  }

  moveTo(url: string): void {
    if (url !== this.url) this.hasResponded = false;
    this.url = url;
  }

  /** The header that lets the member's process commit a write without agreement. */
  get processHeader(): Record<string, string> {
    return this.#process && !this.#awaited ? { "kvdb-process": this.#process } : {};
  }

  /** The scope lasts until the reply has been read or closed. */
  async send({ method, target, headers, body, isSlow }: Request, scope: Scope): Promise<Reply> {
    const uploaded = body instanceof Blob ? body.size : body instanceof ReadableStream ? Infinity : (body?.length ?? 0);
    const guard = async <T>(work: Promise<T>): Promise<T> => {
      try {
        return await this.liveness.guard(work, uploaded, isSlow ? Infinity : RESPONSE_TIMEOUT_MS, () =>
          scope.abort(this.#unanswered("it stopped responding")),
        );
      } catch (error) {
        scope.signal.throwIfAborted();
        throw await this.#explain(error);
      }
    };
    // Unless redirects are errors, Node keeps a copy of the whole upload in memory.
    const redirect = isSlow && body ? "error" : "manual";
    const init = { method, headers, body, redirect, window: null, duplex: "half", signal: scope.signal } as const;
    const response = await guard(this.#fetch(this.url + target, init));
    this.hasResponded = true;
    const process = response.headers.get("kvdb-process");
    if (process) {
      this.#awaited = (this.#process ?? process) === process ? Math.max(this.#awaited - 1, 0) : STEADY_RESPONSES;
      this.#process = process;
    }
    return new Reply(this, response, scope, guard);
  }

  async #probe(init: RequestInit): Promise<void> {
    const response = await this.#fetch(`${this.url}/healthz`, init);
    await response.body?.pipeTo(new WritableStream());
  }

  #unanswered(cause: string): KvdbError {
    return new KvdbError(`no response from ${this.url}: ${cause}`, { outcome: "maybe_written", retry: true });
  }

  async #explain(error: unknown): Promise<KvdbError> {
    // Only Node gives a cause.
    const cause = (error instanceof Error && error.cause instanceof Error ? error.cause : error) as Error;
    const { code = "", syscall = "" } = Object(cause) as { code?: string; syscall?: string };
    const message = messageOf(cause).trim() || code;
    // If the handshake fails while a write is pending, only the message has OpenSSL's reason.
    const reason = code === "EPROTO" ? message.toUpperCase().replaceAll(" ", "_") : code;
    if (TLS_REFUSAL.test(reason) || message === "bad port") {
      return new Misconfigured(`cannot connect to ${this.url}: ${message}`, { retry: true });
    }
    if (NO_CONNECTION.test(code + syscall))
      return new KvdbError(`cannot reach ${this.url}: ${message}`, { retry: true });
    if (!IS_PAGE || !(await this.#refusesOrigin())) return this.#unanswered(message);
    const refusal = `it does not allow pages of ${location.origin}; add that origin to its setting http.allowed_origins`;
    // The error page of a proxy looks the same, so a server that has worked is tried again.
    if (this.hasResponded) return this.#unanswered(`its proxy has failed, or ${refusal}`);
    return new Misconfigured(`cannot use ${this.url}: ${refusal}`, { code: "origin_refused", retry: true });
  }

  /** A page cannot read a refusal. But a request whose response it does not ask to read succeeds if the server is up. */
  async #refusesOrigin(): Promise<boolean> {
    const signal = AbortSignal.timeout(ORIGIN_CHECK_TIMEOUT_MS);
    const succeeds = (mode: RequestMode) =>
      this.#probe({ mode, signal }).then(
        () => true,
        () => false,
      );
    return (await succeeds("no-cors")) && !(await succeeds("cors")) && !signal.aborted;
  }
}

/** Owns a connection until it has been read or closed. Each read has its own guard, so progress is a sign of life. */
export class Reply {
  constructor(
    readonly server: Server,
    private readonly response: Response,
    private readonly scope: Scope,
    private readonly guard: <T>(work: Promise<T>) => Promise<T>,
  ) {}

  get status(): number {
    return this.response.status;
  }

  header(name: string): string | null {
    return this.response.headers.get(name);
  }

  async *pieces(): AsyncGenerator<Bytes, void> {
    const reader = this.response.body?.getReader();
    let isComplete = false;
    try {
      while (reader) {
        const { done, value } = await this.guard(reader.read());
        if (done) break;
        yield value;
      }
      isComplete = true;
    } finally {
      if (isComplete) this.scope.end();
      else this.close();
    }
  }

  async bytes(): Promise<Bytes> {
    const pieces = [];
    let size = 0;
    for await (const piece of this.pieces()) {
      pieces.push(piece);
      size += piece.length;
      if (size > MAX_BODY_BYTES) throw new RangeError(`it has more than ${MAX_BODY_BYTES} bytes`);
    }
    const body = new Uint8Array(size);
    let offset = 0;
    for (const piece of pieces) {
      body.set(piece, offset);
      offset += piece.length;
    }
    return body;
  }

  async text(): Promise<string> {
    return decodeText(await this.bytes());
  }

  async json<T>(): Promise<T> {
    return JSON.parse(await this.text()) as T;
  }

  close(): void {
    this.scope.abort();
  }
}
