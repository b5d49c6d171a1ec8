// What the token permits, and the names and the last scan that all views share.

/** @import { Database, Entry } from "./database.js" */
/** @import { Query } from "./http.js" */
import { asFolder } from "../lib/paths.js";
import { listDatabases, listMembers, listReplicas, readStatus } from "./cluster.js";
import { getJson } from "./http.js";

const PROBE_TIMEOUT_MS = 5000;
const MAX_MENU_DATABASES = 1000;
/** The result of a scan is reused for this many times as long as the scan took. */
const REUSE_FACTOR = 20;

/**
 * @typedef {{name: string, source: string, scopes: string[], database: string | null, prefix: string | null}} Grant
 * @typedef {{peer_id: string, version: string, listen: string[], fleet?: object, replica?: {read_only: boolean},
 *   trash?: object}} NodeStatus
 */

/** @returns {Promise<Grant>} */
export const readGrant = () => getJson("v1/token", { signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) });

export class Session {
  /** @type {NodeStatus | undefined} */
  node;
  /** @type {string[]} */
  databases = [];
  /** @type {Map<string, number | null>} The number of keys in each listed database, if the node knows it. */
  keyCounts = new Map();
  /** The conflicts in all open databases. Only a standalone node has a count, because its status is polled anyway. */
  conflicts = 0;
  /** @type {Map<string, string | null>} */
  #names = new Map();
  /** @type {{id: string, reuseUntil: number, entries: Entry[], next: string | null} | undefined} */
  #lastScan;

  /** @param {Grant} grant */
  constructor(grant) {
    this.grant = grant;
    /** The highest folder that the token can list. */
    this.root = asFolder(grant.prefix ?? "");
    this.canRead = grant.scopes.includes("read");
    this.isAdmin = grant.scopes.includes("admin");
    this.seesAllKeys = this.canRead && this.root === "/";
    this.seesCluster = this.seesAllKeys && !grant.database;
  }

  get canWrite() {
    return this.grant.scopes.includes("write") && !this.node?.replica?.read_only;
  }

  /** Only a standalone peer has subscribers. */
  get seesSubscribers() {
    return this.node !== undefined && !this.node.fleet && !this.node.replica;
  }

  get hasTrash() {
    return this.node?.trash !== undefined;
  }

  get seesTrash() {
    return this.hasTrash && this.isAdmin;
  }

  /** A peer that could share, but has only the empty database that every node starts with. */
  get isNewPeer() {
    const isUnused = this.databases.every((name) => name === "default" && this.keyCounts.get(name) === 0);
    return this.seesSubscribers && Boolean(this.node?.listen.length) && isUnused;
  }

  /** The largest database, which is shown unless the user has chosen one. The node may not know the size of a closed one. */
  get mainDatabase() {
    const others = this.databases.filter((name) => name !== "default");
    const all = this.databases.includes("default") ? ["default", ...others] : others;
    const size = (/** @type {string} */ name) => this.keyCounts.get(name) ?? 0;
    const withKeys = all.toSorted((one, other) => size(other) - size(one)).find(size);
    return withKeys ?? all.find((name) => this.keyCounts.get(name) !== 0) ?? others[0] ?? all[0];
  }

  get listsAllDatabases() {
    return this.databases.length < MAX_MENU_DATABASES;
  }

  /** Updates the names of databases and nodes. */
  async refresh() {
    if (this.seesCluster) this.node ??= await getJson("v1/status");
    if (this.node?.fleet) {
      const nodes = await Promise.all([listMembers(), listReplicas()]);
      this.#names = new Map(nodes.flat().map((node) => [node.peer_id, node.name]));
    } else if (this.node?.replica) {
      /** @type {{names: Record<string, string>}} */
      const { names } = await getJson("v1/replica");
      this.#names = new Map(Object.entries(names));
    } else if (this.node) {
      // The status fails while a disk is stalled, and reads may still work then.
      const status = await readStatus().catch(() => null);
      if (status) {
        this.#names = new Map(Object.entries(status.names ?? {}));
        this.conflicts = Object.values(status.conflicts).reduce((sum, count) => sum + count, 0);
      }
    }
    if (this.grant.database) {
      this.databases = [this.grant.database];
    } else if (this.canRead) {
      const { databases } = await listDatabases({ limit: MAX_MENU_DATABASES });
      this.databases = databases.map(({ name }) => name);
      this.keyCounts = new Map(databases.map(({ name, keys }) => [name, keys]));
    }
  }

  /**
   * A listing that may read the whole database, and so is repeated less often.
   * @param {Database} database
   * @param {"list" | "conflicts"} route
   * @param {Query} query
   * @param {AbortSignal} signal
   */
  async scan(database, route, query, signal) {
    const id = JSON.stringify([database.name, database.stale, route, query]);
    const began = performance.now();
    if (this.#lastScan?.id === id && began < this.#lastScan.reuseUntil) return this.#lastScan;
    const page = await database.list(route, query, signal);
    this.#lastScan = { ...page, id, reuseUntil: began + (performance.now() - began) * REUSE_FACTOR };
    return this.#lastScan;
  }

  /**
   * Replaces the peer ids of named nodes, except in commands.
   * @param {string} message
   */
  withNames(message) {
    return message.replace(/`[^`]*`|(?<=^| )\w+/g, (word) => this.#names.get(word) ?? word);
  }

  /** @param {string} peerId */
  knownName(peerId) {
    return this.#names.get(peerId);
  }

  /**
   * @param {string | null} peerId
   * @param {string | null} [ownName] The name that the node gives itself, which need not be unique.
   */
  nameOf(peerId, ownName) {
    return peerId ? (this.#names.get(peerId) ?? ownName ?? `…${peerId.slice(-8)}`) : "unknown";
  }
}
