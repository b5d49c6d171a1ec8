/** Requests, with failover and retries. */

import { IS_PAGE } from "./builtin.js";
import { type Call, hasPrecondition, isChange, target } from "./call.js";
import {
  conclude,
  Expired,
  fromResponse,
  hasCode,
  KvdbError,
  MaybeWritten,
  messageOf,
  Misconfigured,
} from "./errors.js";
import { defaultFetch, isDirect } from "./http.js";
import { UPLOAD_STEP_BYTES } from "./liveness.js";
import { type Address, type Locate, Locator } from "./locator.js";
import { checkedList, checkedMs, checkOptions } from "./model.js";
import { dataDirectories, findToken } from "./own-node.js";
import { Scopes } from "./scope.js";
import { checkedToken, checkedUrl, type Fetch, type Reply, Server } from "./server.js";
import { after, backoff, MIN_DEADLINE_MS, now, Semaphore, sleep } from "./waiting.js";

/** Further calls of a lane queue, so that a burst uses up neither file descriptors nor a server's connections. */
const MAX_LANE_CALLS = 256;
/** Large requests also compete for the link, for a server's memory, and in a page for six connections. */
const MAX_LANE_TRANSFERS = IS_PAGE ? 2 : 32;
/** A server responds at the deadline, and only that response says whether the write exists. */
const RESPONSE_GRACE_MS = 500;
const SEARCH_INTERVAL_MS = 5000;
const SEARCH_TIMEOUT_MS = 2000;
const AVOID_FAILED_MS = 30_000;

/** The URL of a server whose `Locate` function has yet to return. Nothing is sent there. */
const UNLOCATED = "";

export type Servers = string | readonly string[] | Locate;

export interface ConnectOptions {
  /** By default `default`. */
  database?: string;
  /** Under Node, the default for a node that runs in `KVDB_DATA_DIR` or the default data directory is the token there. */
  token?: string | null;
  /** How long a call is retried after temporary failures; by default 10,000. */
  retryForMs?: number;
  /** How long a silent server may take to answer a probe; by default 1,000, or 6,000 with one server. */
  probeTimeoutMs?: number;
  /** No attempt of a change takes effect later than this after it was sent. */
  maxDelayMs?: number;
  /** Sends the client's requests, for example to present a client certificate. Under Node, it must not use HTTP/2. */
  fetch?: Fetch;
}

interface RetryRules {
  mayRepeat?: (error: KvdbError) => boolean;
  /** The time for retries starts again after each attempt that has raised this to a new high. */
  progress?: () => number;
}

export function checkedDatabase(name: unknown = "default"): string {
  if (typeof name === "string" && /^(?!\.)[\w.-]{1,128}$/.test(name)) return name;
  const rule = "1 to 128 of A-Z a-z 0-9 . _ -, without a leading dot";
  throw new TypeError(`the database name ${JSON.stringify(name)} must be ${rule}`);
}

function checkedUrls(servers: string | readonly string[]): string[] {
  const urls = typeof servers === "string" ? servers.split(",") : checkedList(servers, "the servers");
  return urls.map((url) => checkedUrl(url.trim()));
}

/** The connections to one database through several servers. */
export class Transport {
  readonly database: string;
  readonly servers: Server[];
  readonly scopes: Scopes;
  current: Server;
  readonly #options: ConnectOptions;
  readonly #locator: Locator | undefined;
  readonly #headers: Record<string, string> = {};
  readonly #directories = dataDirectories();
  readonly #retryForMs: number;
  readonly #maxDelayMs: number | undefined;
  readonly #lanes = new Map<string, Semaphore>();
  #nextSearch = -Infinity;

  constructor(servers: Servers, options: ConnectOptions, parent?: Scopes) {
    checkOptions(options, ["database", "token", "retryForMs", "probeTimeoutMs", "maxDelayMs", "fetch"]);
    this.#options = { ...options };
    this.scopes = new Scopes(parent);
    const { token, retryForMs = 10_000, maxDelayMs } = options;
    const isLocated = typeof servers === "function";
    if (isLocated && token) throw new TypeError("remove the option token; the function returns the token with the URL");
    this.#locator = isLocated ? new Locator(servers, this.scopes) : undefined;
    const urls = isLocated ? [UNLOCATED] : checkedUrls(servers);
    // With one server, a false alarm leaves nowhere to go. A page's probe can also queue for a connection.
    const defaultTimeoutMs = urls.length > 1 ? 1000 : IS_PAGE ? Infinity : 6000;
    const timeoutMs = checkedMs("probeTimeoutMs", options.probeTimeoutMs ?? defaultTimeoutMs, 1);
    const failOver = (server: Server) => this.failOver(server);
    this.servers = urls.map((url) => new Server(url, options.fetch ?? defaultFetch, timeoutMs, this.scopes, failOver));
    if (!this.servers[0]) throw new TypeError("no server given; pass a URL such as http://127.0.0.1:7070");
    this.current = this.servers[0];
    this.database = checkedDatabase(options.database);
    this.#useToken(checkedToken(token));
    // Replaced by the id of the first fleet that responds. Servers of any other then refuse this client.
    if (urls.length > 1) this.#headers["kvdb-fleet"] = "any";
    this.#retryForMs = checkedMs("retryForMs", retryForMs, 0);
    this.#maxDelayMs = maxDelayMs === undefined ? undefined : checkedMs("maxDelayMs", maxDelayMs, 1, 2 ** 40);
  }

  /** A transport for another database, which closes with this one. */
  derive(database: string): Transport {
    if (typeof database !== "string") throw new TypeError("the database name must be a string");
    const servers = this.#locator?.locate ?? this.servers.map((server) => server.url);
    const child = new Transport(servers, { ...this.#options, database }, this.scopes);
    child.current = child.servers[this.servers.indexOf(this.current)] ?? child.current;
    Object.assign(child.#headers, this.#headers);
    return child;
  }

  #useToken(token: string | undefined): void {
    if (token) this.#headers.authorization = `Bearer ${token}`;
    else delete this.#headers.authorization;
  }

  /** Names the present server in the locks of a browser's tabs. The name of one that can move must not change with it. */
  get serverName(): string {
    return this.#locator ? "located" : this.current.url;
  }

  close(failure?: string): void {
    this.scopes.close(failure);
    for (const server of this.servers) server.liveness.stop();
  }

  checkOneServer(reason: string): void {
    if (this.servers.length > 1) throw new TypeError(`${reason}; use a client with one server`);
  }

  pause(ms: number, signal?: AbortSignal): Promise<void> {
    return this.scopes.run(signal, (scope) => sleep(ms, scope.signal));
  }

  /** Moves to the next server, unless another call already has. */
  failOver(failed: Server): void {
    this.#locator?.expire();
    failed.avoidUntil = now() + AVOID_FAILED_MS;
    if (this.current !== failed) return;
    this.current = this.servers[(this.servers.indexOf(failed) + 1) % this.servers.length] ?? failed;
  }

  /** Searches in the background for the holder that executed a write, unless that is the server itself. */
  observe(origin: Server, holder: string | null | undefined): void {
    if (!holder || this.servers.length === 1 || holder === origin.peerId || now() < this.#nextSearch) return;
    this.#nextSearch = now() + SEARCH_INTERVAL_MS;
    void this.#search(origin, holder);
  }

  async #search(origin: Server, holder: string): Promise<void> {
    const isHolder = async (server: Server) => {
      const call = { method: "GET", route: "/readyz", signal: AbortSignal.timeout(SEARCH_TIMEOUT_MS) };
      server.peerId = await this.#readHeader(server, call, "kvdb-served-by").catch(() => null);
      return server.peerId === holder;
    };
    const consider = async (server: Server) => {
      if ((await isHolder(server)) && now() >= server.avoidUntil && this.current === origin) this.current = server;
    };
    if (!(await isHolder(origin))) await Promise.all(this.servers.filter((server) => server !== origin).map(consider));
  }

  #readHeader(server: Server, call: Call, name: string): Promise<string | null> {
    return this.#request(server, call, (reply) => reply.bytes().then(() => reply.header(name)));
  }

  json<T>(call: Call): Promise<T> {
    return this.send(call, (reply) => reply.json<T>());
  }

  /** Makes a call, with retries. If `read` returns, it has taken over the reply. */
  async send<T>(call: Call, read: (reply: Reply) => T | Promise<T>): Promise<T> {
    const began = now();
    const sent = { isUnknown: false };
    const attempt = async (server: Server) => {
      // The server refuses a retry if the database has been dropped since the first attempt.
      const age = sent.isUnknown && isChange(call) && { "kvdb-retry-age-ms": String(Math.round(now() - began)) };
      try {
        return await this.attempt(server, { ...call, headers: { ...call.headers, ...age } }, read);
      } catch (error) {
        if (error instanceof KvdbError && error.outcome !== "not_written") sent.isUnknown = true;
        throw error;
      }
    };
    const mayRepeat = ({ code }: KvdbError) => {
      if (!call.repeat) return true;
      const mayHaveMoved = this.#locator && [null, "unauthorized", "origin_refused"].includes(code);
      if (mayHaveMoved && !(sent.isUnknown && isChange(call))) return true;
      return !sent.isUnknown && (call.repeat === "if_not_ready" ? code === "not_ready" : call.repeat !== "never");
    };
    try {
      return await this.retry(call, attempt, { mayRepeat });
    } catch (error) {
      if (!(error instanceof KvdbError)) throw error;
      if (sent.isUnknown && call.effect) throw new MaybeWritten(`${error.message}; ${call.effect}`, error);
      throw conclude(error, call.request, sent.isUnknown);
    }
  }

  /** Tries each server once, and then again with backoff while the failure is temporary and there is time. */
  async retry<T>(call: Call, attempt: (server: Server) => Promise<T>, rules: RetryRules = {}): Promise<T> {
    const { mayRepeat = () => true, progress = () => 0 } = rules;
    const usable = new Set(this.servers);
    let giveUp = now() + this.#retryForMs;
    let nextPause = backoff(20, 1000);
    let furthest = progress();
    let tried = 0;
    for (;;) {
      let server = this.current;
      const start = () => attempt((server = this.current));
      try {
        return await (call.isUrgent ? start() : this.inLane(call, start));
      } catch (error) {
        if (!(error instanceof KvdbError) || error instanceof Expired) throw error;
        if (progress() > furthest) {
          furthest = progress();
          giveUp = now() + this.#retryForMs;
          nextPause = backoff(20, 1000);
        }
        if (error instanceof Misconfigured) usable.delete(server);
        const isDown =
          error instanceof Misconfigured || (error.code ? ["not_ready", "closed"].includes(error.code) : error.retry);
        // Overload, a full disk or a lost link may affect only this member.
        const hasOtherMembers = (this.#headers["kvdb-fleet"] ?? "any") !== "any";
        if (isDown || (error.retry && hasOtherMembers)) this.failOver(server);
        const leftMs = call.deadline?.leftMs ?? Infinity;
        if (!usable.size || !mayRepeat(error) || leftMs <= 0) throw error;
        if (isDown && ++tried < this.servers.length) continue;
        tried = 0;
        const pauseMs = nextPause();
        if (!error.retry || now() + pauseMs >= giveUp || pauseMs + MIN_DEADLINE_MS > leftMs) throw error;
        await this.pause(pauseMs, call.signal);
      }
    }
  }

  /** A lane is what a call waits for at its server. A call never queues behind those of another lane. */
  async inLane<T>(call: Call, work: () => Promise<T>): Promise<T> {
    const { stale, confirmed, at, durability } = call.params ?? {};
    const isTransfer = call.route === "files" && call.method !== "DELETE";
    const isLarge = call.body instanceof Uint8Array && call.body.length > UPLOAD_STEP_BYTES;
    const name = [
      isChange(call),
      isTransfer,
      isLarge,
      hasPrecondition(call),
      !stale,
      !confirmed,
      !at,
      durability,
    ].join();
    const lane = this.#lanes.get(name) ?? new Semaphore(isTransfer || isLarge ? MAX_LANE_TRANSFERS : MAX_LANE_CALLS);
    this.#lanes.set(name, lane);
    await this.scopes.run(call.signal, (scope) => {
      const { deadline } = call;
      if (deadline)
        scope.defer(after(deadline.leftMs, () => scope.abort(deadline.expired("the client's earlier calls"))));
      return lane.acquire(scope.signal);
    });
    try {
      return await work();
    } finally {
      lane.release();
      if (lane.isIdle) this.#lanes.delete(name);
    }
  }

  /** Asks for the server's time before a change, and returns the header that bounds the change's delay. */
  async #prepareChange(server: Server, call: Call): Promise<Record<string, string>> {
    const health = { method: "GET", route: "/healthz", deadline: call.deadline, signal: call.signal };
    const time = await this.#readHeader(server, health, "kvdb-time-ms").catch((error: unknown) => {
      // The change itself has not been sent.
      if (error instanceof KvdbError) error.outcome = "not_written";
      throw error;
    });
    if (this.#maxDelayMs === undefined) return {};
    if (!/^\d{1,15}$/.test(time ?? "")) {
      const cause = `${server.url}/healthz has no valid kvdb-time-ms header`;
      throw new KvdbError(`cannot apply maxDelayMs, since ${cause}; upgrade the server, or check the proxy`);
    }
    return { "kvdb-not-after-ms": String(Number(time) + this.#maxDelayMs) };
  }

  async attempt<T>(server: Server, call: Call, read: (reply: Reply) => T | Promise<T>): Promise<T> {
    const locator = this.#locator;
    if (!locator) return this.#request(server, call, read);
    const address = await locator.address(call);
    try {
      this.#moveTo(server, address);
      return await this.#request(server, call, read);
    } catch (error) {
      if (!(error instanceof Misconfigured) && !hasCode(error, "unauthorized")) throw error;
      // The node may have restarted on the same port, or another program may have that port now.
      locator.expire();
      const latest = await locator.address(call);
      if (latest.url === address.url && latest.token === address.token) throw error;
      throw new KvdbError(error.message, { code: error.code, outcome: error.outcome, retry: true });
    }
  }

  /** Changes both at once, so that a new token is never sent to an old URL. */
  #moveTo(server: Server, { url, token }: Address): void {
    server.moveTo(url);
    this.#useToken(token);
  }

  /** A request that passes through another `fetch` may not go straight to the node, so it gets no token from a file. */
  #ownToken({ url }: Server): Record<string, string> {
    if (this.#headers.authorization || this.#options.fetch || !isDirect(url)) return {};
    const token = findToken(this.#directories, url);
    return token ? { authorization: `Bearer ${token}` } : {};
  }

  async #request<T>(server: Server, call: Call, read: (reply: Reply) => T | Promise<T>): Promise<T> {
    const { method, body, deadline, isUpload } = call;
    const headers = { ...this.#headers, ...call.headers };
    // This type makes a browser ask the server first, so that a refused origin changes nothing.
    if (method === "POST" || call.route === "") headers["content-type"] = "application/json";
    // A page cannot tell whether a failed request was sent, so its first one is never a change.
    // Nor is one that cannot be repeated, if the server may have moved.
    const mayBeGone = !server.hasResponded || (this.#locator !== undefined && call.repeat !== undefined);
    const needsHealth = this.#maxDelayMs !== undefined || (IS_PAGE && mayBeGone);
    // The bound would end an upload that is still being sent.
    if (needsHealth && isChange(call) && !isUpload) Object.assign(headers, await this.#prepareChange(server, call));
    if (deadline && deadline.leftMs <= 0) throw deadline.expired("earlier requests");
    Object.assign(headers, this.#ownToken(server));
    const path = call.route === "/healthz" ? call.route : target(call, this.database);
    const scope = this.scopes.open(call.signal);
    const began = now();
    const expire = () => scope.abort(deadline?.expired(server.url, "maybe_written"));
    const stopTimer = after((deadline?.leftMs ?? Infinity) + RESPONSE_GRACE_MS, expire);
    let reply: Reply | undefined;
    let refusal: string;
    try {
      reply = await server.send({ method, target: path, headers, body, isSlow: isUpload }, scope);
      if (this.#headers["kvdb-fleet"] === "any" && reply.status < 500) {
        this.#headers["kvdb-fleet"] = reply.header("kvdb-fleet") ?? "any";
      }
      if (reply.status >= 200 && reply.status < 300) {
        // The response to `write-many` names holders only in its body.
        const mayMove = isChange(call) && call.route !== "write-many" && !hasPrecondition(call);
        if (mayMove) this.observe(server, reply.header("kvdb-served-by"));
        return await read(reply);
      }
      refusal = await reply.text();
    } catch (error) {
      scope.abort();
      if (!reply && (call.signal?.aborted || error instanceof Expired)) server.liveness.abandon(began);
      call.signal?.throwIfAborted();
      if (!(error instanceof KvdbError)) throw invalidResponse(server, error);
      if (this.scopes.isClosed) error.outcome = "maybe_written";
      throw error;
    } finally {
      stopTimer();
    }
    // Only a body tells an absent key from an absent database.
    if (method === "HEAD") return this.#request(server, { ...call, method: "GET" }, read);
    throw fromResponse(server.url, reply.status, refusal);
  }
}

export function invalidResponse(server: Server, cause: unknown): KvdbError {
  const message = `invalid response from ${server.url} (${messageOf(cause)}); check that it is a kvdb node`;
  return new KvdbError(message, { outcome: "maybe_written", retry: true });
}
