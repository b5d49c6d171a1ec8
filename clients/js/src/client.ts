/** The calls of a client. The other modules implement them. */

import { type Call, type ChangeOptions, jsonBody, type ReadOptions, type WriteOptions } from "./call.js";
import { download, type FileVersion, type GetFileOptions, type WritePiece } from "./download.js";
import { type Bytes, encodeText } from "./encoding.js";
import { type FileInfo, filePages, type RemovedFile, removeFile } from "./files.js";
import * as groups from "./groups.js";
import * as keys from "./keys.js";
import { type ConflictsOptions, Listing, type ListOptions, listPages } from "./listing.js";
import { LocalMap, type LocalMapOptions } from "./local-map.js";
import { getMany, writeMany } from "./many.js";
import {
  checkedKey,
  checkedList,
  checkedMs,
  checkOptions,
  type Conditions,
  encodeOp,
  type Entry,
  type Op,
  type PutConditions,
  toBytes,
  type Value,
  type Written,
} from "./model.js";
import { backlog, type Backlog, waitSent, waitSynced } from "./sync.js";
import { type ConnectOptions, type Servers, Transport } from "./transport.js";
import * as trash from "./trash.js";
import { type FileSource, type PutFileOptions, Upload, type Uploaded } from "./upload.js";
import { Watch, type WatchOptions } from "./watch.js";

type Awaitable<T> = T | Promise<T>;

/** A download collects this many pieces in each Blob, which a browser can move to disk. */
const PIECES_PER_BLOB = 64;

/**
 * Returns a client of one database. `servers` are the URLs of one node, or of several members of a fleet.
 *
 * For a node whose URL and token change, such as an embedded peer, pass a function that returns them. The client calls it
 * before its first request, and again whenever the node is unreachable or refuses the token.
 */
export function connect(servers: Servers = "http://127.0.0.1:7070", options: ConnectOptions = {}): Client {
  return new Client(servers, options);
}

/** A client of one database. It connects on first use, and its calls can run concurrently. */
export class Client {
  readonly #transport: Transport;

  constructor(servers: Servers, options?: ConnectOptions);
  /** @internal */
  constructor(transport: Transport);
  constructor(servers: Servers | Transport, options: ConnectOptions = {}) {
    this.#transport = servers instanceof Transport ? servers : new Transport(servers, options);
  }

  /**
   * Returns a client of another database, with this client's servers and options. It sends no request, so call
   * `createDatabase` on the result if the database may be missing.
   *
   * Closing this client also closes the new one, but closing the new one leaves this client open.
   */
  database(name: string): Client {
    return new Client(this.#transport.derive(name));
  }

  /** Ends all calls, watches and maps. */
  close(): Promise<void> {
    this.#transport.close();
    return Promise.resolve();
  }

  /** Closes the client, and gives the cause to all its calls, watches and maps. */
  protected fail(cause: string): void {
    this.#transport.close(cause);
  }

  /** Creates the client's database unless it exists. Needs the scope `admin`. */
  async createDatabase(): Promise<void> {
    await this.#transport.json({ method: "PUT", route: "", effect: "the database may have been created" });
  }

  /** Returns the key's winning value, or null if it is absent. */
  async get(key: string, options: ReadOptions = {}): Promise<Entry | null> {
    return keys.get(this.#transport, "GET", key, options);
  }

  /** Like `get`, but leaves the value empty and does not transfer it. */
  async head(key: string, options: ReadOptions = {}): Promise<Entry | null> {
    return keys.get(this.#transport, "HEAD", key, options);
  }

  /** Returns what `get` would for each key, in few requests. The values do not form a snapshot. */
  async getMany(names: Iterable<string>, options: ReadOptions = {}): Promise<(Entry | null)[]> {
    return getMany(this.#transport, names, options);
  }

  /** The entries below a prefix in key order, from one snapshot of the database or of each partition. */
  list(prefix = "/", options: ListOptions = {}): Listing<Entry> {
    return new Listing(() => listPages(this.#transport, "list", prefix, options));
  }

  /** Writes a value of up to 1 MiB. Without `seen`, it replaces all siblings. */
  async put(key: string, value: Value, options: PutConditions & WriteOptions = {}): Promise<Written> {
    const call = { method: "PUT", route: "keys", params: { key: checkedKey(key) }, body: toBytes(value) };
    return keys.write(this.#transport, call, options, ["ifAbsent", "ifMatch", "seen", "ttlMs"]);
  }

  /** Deletes a key, and returns whether it had a value. */
  async delete(key: string, options: Conditions & WriteOptions = {}): Promise<boolean> {
    const call = { method: "DELETE", route: "keys", params: { key: checkedKey(key) } };
    return (await keys.write(this.#transport, call, options, ["ifMatch", "seen"])).dot !== null;
  }

  /** Sets a new time to live, or removes it with null, and returns whether the key had a value. Its dot stays. */
  async touch(
    key: string,
    ttlMs: number | null,
    options: Pick<Conditions, "ifMatch"> & WriteOptions = {},
  ): Promise<boolean> {
    const call = { method: "PATCH", route: "keys", params: { key: checkedKey(key), no_ttl: ttlMs === null } };
    const all = { ...options, ttlMs: ttlMs === null ? undefined : checkedMs("the TTL", ttlMs, 1) };
    return (await keys.write(this.#transport, call, all, ["ifMatch", "ttlMs"])).dot !== null;
  }

  /** Applies all ops atomically, or none if a condition fails. */
  async batch(ops: Iterable<Op>, options: WriteOptions = {}): Promise<Written> {
    const body = jsonBody({ ops: checkedList(ops, "the ops").map(encodeOp) });
    return keys.write(this.#transport, { method: "POST", route: "batch", body }, options);
  }

  /**
   * Applies any number of ops, neither atomically nor in order. If any op fails, it throws a `KvdbError` whose `results`
   * has the result or error of each op. That is a `MaybeWritten` unless no op was written.
   */
  async writeMany(ops: Iterable<Op>, options: ChangeOptions = {}): Promise<Written[]> {
    return writeMany(this.#transport, ops, options);
  }

  /** Deletes the keys below a prefix, and returns their number. A failed call may have deleted some of them. */
  async deletePrefix(prefix: string): Promise<number> {
    const params = { prefix: checkedKey(prefix) };
    const effect = "some keys may have been deleted";
    const call: Call = { method: "POST", route: "delete-prefix", params, effect, repeat: "unless_written" };
    return (await this.#transport.json<{ deleted: number }>(call)).deleted;
  }

  /** Returns a counter's value, which is 0 before the first add. */
  async counter(key: string, options: ReadOptions = {}): Promise<bigint> {
    return keys.counter(this.#transport, key, options);
  }

  /** Adds to a counter, or subtracts a negative amount. Adds on disconnected nodes all count. */
  async add(key: string, amount: number | bigint, options: WriteOptions = {}): Promise<Written> {
    if (typeof amount !== "bigint" && !Number.isSafeInteger(amount))
      throw new TypeError("the amount must be an integer");
    const body = encodeText(`{"add":${amount.toString()}}`);
    return keys.write(
      this.#transport,
      { method: "POST", route: "counters", params: { key: checkedKey(key) }, body },
      options,
    );
  }

  /**
   * Replaces the winner with `change(entry)` by compare-and-swap, and returns the new value. Siblings stay.
   *
   * `change` gets null for an absent key, and returns null to write nothing. It runs again whenever another write came first.
   */
  async update(
    key: string,
    change: (entry: Entry | null) => Awaitable<Value | null>,
    options: keys.UpdateOptions = {},
  ): Promise<Bytes | null> {
    return keys.swap(this.#transport, key, 1, async ([winner]) => change(winner ?? null), options);
  }

  /** Returns the key's concurrent values, winner first. */
  async siblings(key: string, options: ReadOptions = {}): Promise<Entry[]> {
    return keys.siblings(this.#transport, key, options);
  }

  /** The winners of the keys whose siblings differ in their bytes or expiry. */
  conflicts(prefix = "/", options: ConflictsOptions = {}): Listing<Entry> {
    return new Listing(() => listPages(this.#transport, "conflicts", prefix, options));
  }

  /** Replaces the key's siblings with `merge(siblings)`, as `update` does. Returns null if there is no conflict. */
  async resolve(
    key: string,
    merge: (siblings: Entry[]) => Awaitable<Value>,
    options: keys.UpdateOptions = {},
  ): Promise<Bytes | null> {
    const change = async (old: Entry[]) => (keys.isConflict(old) ? toBytes(await merge(old)) : null);
    return keys.swap(this.#transport, key, Infinity, change, options);
  }

  /** Reports the keys below a prefix, and then their changes. */
  async watch(prefix = "/", options: WatchOptions = {}): Promise<Watch> {
    return Watch.open(this.#transport, prefix, options);
  }

  /** Returns a map of the keys below a prefix that stays current, once it has them all. */
  async localMap(prefix = "/", options: LocalMapOptions = {}): Promise<LocalMap> {
    return LocalMap.open(this.#transport, prefix, options);
  }

  /** Stores a file of up to 16 GiB, and replaces the versions that the server has. It resumes an interrupted upload. */
  async putFile(key: string, source: FileSource, options: PutFileOptions = {}): Promise<Uploaded> {
    return new Upload(this.#transport, key, source, options).run();
  }

  /** Returns a whole file, after checking its SHA-256. Without a finished file, the error has the code `key_not_found`. */
  async getFile(key: string, options: GetFileOptions = {}): Promise<Blob> {
    const blobs: Blob[] = [];
    const pieces: Bytes[] = [];
    const collect = (piece: Bytes) => {
      if (pieces.push(piece) === PIECES_PER_BLOB) blobs.push(new Blob(pieces.splice(0)));
    };
    await this.streamFile(key, collect, options);
    // With this type, a browser never runs a peer's file as a page of the application's origin.
    return new Blob([...blobs, ...pieces], { type: "application/octet-stream" });
  }

  /** Like `getFile`, but passes each piece to `write`, and awaits that. Discard the pieces if the call fails. */
  async streamFile(key: string, write: WritePiece, options: GetFileOptions = {}): Promise<FileVersion> {
    return download(this.#transport, key, write, options);
  }

  /** The files at or below a prefix, with their versions and unfinished uploads. */
  files(prefix = "/", options: ReadOptions = {}): Listing<FileInfo> {
    return new Listing(() => filePages(this.#transport, prefix, options));
  }

  /** Deletes a file's finished versions. */
  async deleteFile(key: string, options: ChangeOptions = {}): Promise<RemovedFile> {
    return removeFile(this.#transport, key, {}, options);
  }

  /** Deletes the server's own unfinished uploads of a file. `force` also destroys a version that is still arriving. */
  async deleteUploads(
    key: string,
    { force, ...options }: ChangeOptions & { force?: boolean } = {},
  ): Promise<RemovedFile> {
    return removeFile(this.#transport, key, { unfinished: true, force }, options);
  }

  /** The values that the server has lost below a prefix. The calls of the trash need the scope `admin`. */
  trash(prefix = "/", options: trash.TrashOptions = {}): Listing<trash.LostValue> {
    return new Listing(() => trash.trashPages(this.#transport, prefix, options));
  }

  /** Puts back the last value that a key has lost. A key that has a value now is skipped, unless `overwrite` is set. */
  async undo(key: string, options: trash.UndoOptions = {}): Promise<trash.Undone> {
    return trash.undo(this.#transport, { key: checkedKey(key) }, options);
  }

  /** Puts back what the keys below a prefix have lost `since` a time, or in one `change`. It deletes no key. */
  async undoPrefix(prefix: string, options: trash.UndoOptions): Promise<trash.Undone> {
    return trash.undo(this.#transport, { prefix: checkedKey(prefix) }, options);
  }

  /** Erases this database's values from the server's trash, and returns their number. Other nodes keep theirs. */
  async emptyTrash(): Promise<number> {
    return trash.emptyTrash(this.#transport);
  }

  /** Returns a secret ticket with which one peer, or `uses` peers, can subscribe to this database, and says from where it works. */
  async share(options: groups.ShareOptions = {}): Promise<groups.Shared> {
    return groups.share(this.#transport, options);
  }

  /**
   * Subscribes to a ticket's database, or without one resumes this database, and waits until it has caught up.
   *
   * The client keeps using its own database; the result names the ticket's. After the timeout or at an obstacle, the error
   * has the code `not_caught_up`, and the download continues. If no writer has responded by then, it is a `MaybeWritten`.
   * A text that is no ticket is taken as the name of a database.
   */
  async subscribe(ticket?: string, options: groups.SubscribeOptions = {}): Promise<groups.Subscription> {
    return groups.subscribe(this.#transport, ticket ?? this.#transport.database, options);
  }

  /**
   * Waits, as `kvdb wait` does, until the peer has caught up with its group and another peer has its writes. After the
   * timeout, the error has the code `not_caught_up` or `not_held`. An edge replica waits until the fleet has its writes.
   */
  async waitSynced(options: groups.WaitOptions = {}): Promise<void> {
    return waitSynced(this.#transport, options);
  }

  /** Waits up to 60,000 ms until the fleet or another writer has the server's writes, or fails with `not_held`. */
  async waitSent(timeoutMs: number): Promise<Backlog> {
    return waitSent(this.#transport, timeoutMs);
  }

  /** Reports what the server, an edge replica, has yet to send in all its databases. */
  async backlog(): Promise<Backlog> {
    return backlog(this.#transport);
  }

  /** Lists this database's subscribers, with the state of the server's own subscription. */
  async subscribers(): Promise<groups.Subscription> {
    return groups.askPeer(this.#transport, { method: "GET", route: "subscribers" });
  }

  /** Lists the valid tickets that the server has issued for this database, oldest first. */
  async tickets(): Promise<groups.IssuedTicket[]> {
    const call = { method: "GET", route: "tickets" };
    return (await groups.askPeer<{ tickets: groups.IssuedTicket[] }>(this.#transport, call)).tickets;
  }

  /** Revokes a ticket by its text or its id. The nodes that it has admitted stay. */
  async revokeTicket(ticketOrId: string): Promise<groups.Subscription> {
    const body = jsonBody({ ticket_or_id: ticketOrId });
    return groups.askPeer(this.#transport, { method: "POST", route: "revoke-ticket", body });
  }

  /** Removes a subscriber, given by its peer id or unique name, for the whole group. It voids all earlier tickets. */
  async removeSubscriber(peer: string): Promise<groups.Subscription> {
    return groups.askPeer(this.#transport, { method: "DELETE", route: subscriberRoute(peer) });
  }

  /** Makes a subscriber read-only for the whole group; otherwise like `removeSubscriber`. */
  async makeReadOnly(peer: string): Promise<groups.Subscription> {
    return groups.askPeer(this.#transport, { method: "POST", route: `${subscriberRoute(peer)}/read-only` });
  }

  /** Stops syncing this database until `subscribe`, also across restarts. The copy stays readable and writable. */
  async pause(): Promise<void> {
    await groups.askPeer(this.#transport, { method: "POST", route: "pause" });
  }

  /** Removes the server's copy. Unless forced, it fails with `would_lose` if no connected writer has all its writes. */
  async unsubscribe(options: { force?: boolean } = {}): Promise<void> {
    checkOptions(options, ["force"]);
    await groups.askPeer(this.#transport, { method: "POST", route: "unsubscribe", params: options });
  }
}

function subscriberRoute(peer: string): string {
  // A peer chooses its own name, and `fetch` would resolve `subscribers/..` to the database itself.
  if (typeof peer !== "string" || /^\.{0,2}$/.test(peer)) throw new TypeError("give the subscriber's peer id or name");
  return `subscribers/${encodeURIComponent(peer)}`;
}
