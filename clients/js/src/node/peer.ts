/** Starts a standalone peer for this application, or attaches to the one that another of its processes has started. */

import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { chmod, mkdir, readdir, stat } from "node:fs/promises";
import { isIP } from "node:net";
import { devNull } from "node:os";
import { join, resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../client.js";
import { KvdbError, messageOf } from "../errors.js";
import { checkedMs, checkOptions } from "../model.js";
import { checkedDatabase } from "../transport.js";
import { after, now } from "../waiting.js";
import { Child, findBinary } from "./child.js";

/** The exit status for a cause that may pass, such as a directory that a killed node has yet to release. */
const EXIT_RETRY = 3;
const RETRY_WINDOW_MS = 2000;
const RETRY_DELAY_MS = 200;
/** The node's entries in its directory (docs/design/formats.md), and their drafts. The Python client has the same list. */
const OWN_FILES =
  /^(store|identity|peers|holders|purges|shards|drops|(fleet|watch)-time|replica|rebase|excluded|salvage|backup-view|token|running|pid|owners)(\.(key|state|past|new|old))?$/;

/** A process that attaches uses only `database`, `timeoutMs` and `onLog`. Its `durability` and any `settings` must be those of the first. */
export interface PeerOptions {
  /** It is created if it is missing; by default `default`. */
  database?: string;
  /** What other peers call this one; by default the host name. */
  name?: string;
  /** The IP address and port for other peers; by default port 7071 on all interfaces, or another if that is in use. */
  listen?: string;
  /** The address that `kvdb relay` prints, through which peers on other networks connect. */
  relay?: string;
  /** Ask the router to forward the peer's port. */
  upnp?: boolean;
  /** The default of all writes. With `require(2)`, a write waits until a second subscriber has it on disk. */
  durability?: string;
  /** Text in the format of kvdb.toml, which the other options override. It must not turn on TLS for the HTTP API. */
  settings?: string;
  /** The limit for the start; by default 60,000. */
  timeoutMs?: number;
  /** Gets each line of the node's log, which is otherwise discarded. */
  onLog?: (line: string) => void;
}

const running = new Set<Peer>();

function closeAll(): void {
  for (const peer of running) void peer.close();
}

/**
 * A client that holds a share of an embedded peer. The peer stops with the last process that has one, also after a kill.
 * It does not keep the program running. If it dies, the client's calls, watches and maps fail with the cause.
 */
export class Peer extends Client {
  /** The node's URL on loopback, for further clients. It changes whenever the node starts. */
  readonly url: string;
  readonly #token: string;
  readonly #child: Child;

  /** @internal */
  constructor(child: Child, url: string, token: string, database: string) {
    super(url, { database, token });
    this.url = url;
    this.#token = token;
    this.#child = child;
    child.keepProgramAlive(false);
    // Another user could take the port of a dead node, so nothing more is sent there.
    void child.exited.then(() => {
      this.fail(`the peer at ${url} ${child.explain()}`);
      this.#forget();
    });
    if (!running.size) process.on("beforeExit", closeAll);
    running.add(this);
  }

  /** The secret that further clients need. It has all scopes. Logging the peer does not show it. */
  get token(): string {
    return this.#token;
  }

  /** Closes the client, and stops the peer unless another process still uses it. */
  override async close(): Promise<void> {
    this.#forget();
    await super.close();
    await this.#child.stop();
  }

  #forget(): void {
    running.delete(this);
    if (!running.size) process.off("beforeExit", closeAll);
  }
}

/** The TCP and QUIC addresses of `IP:PORT`. */
function multiaddrs(listen: string): string {
  const [, host = "", port = ""] = /^\[?(.*?)\]?:(\d{1,5})$/.exec(listen) ?? [];
  if (!isIP(host) || Number(port) > 65_535) {
    throw new TypeError(`listen must be an IP address and a port, such as 0.0.0.0:7071, not ${listen}`);
  }
  const base = `/ip${isIP(host)}/${host}`;
  return `${base}/tcp/${port},${base}/udp/${port}/quic-v1`;
}

async function makePrivate(path: string): Promise<void> {
  try {
    const { mode } = await stat(path);
    if (mode & 0o077) await chmod(path, mode & 0o700);
  } catch (error) {
    // A running peer renames its drafts.
    if ((error as NodeJS.ErrnoException).code !== "ENOENT") throw error;
  }
}

/** Leaves the mode of an existing directory alone, since it may have other uses. */
async function prepareDirectory(directory: string): Promise<void> {
  const has = (name: string) => existsSync(join(directory, name));
  if (["replica.state", "fleet.state", "fleet.roster"].some(has)) {
    throw new Error("the directory belongs to an edge replica or a member of a fleet; start that with `kvdb up`");
  }
  await mkdir(directory, { recursive: true, mode: 0o700 });
  if (!process.geteuid || !process.getegid) return;
  const { mode, uid, gid } = await stat(directory);
  if (mode & (gid === process.getegid() ? 0o002 : 0o022) || ![0, process.geteuid()].includes(uid)) {
    throw new Error("other users can write to the directory; use a new subdirectory, or one of your own");
  }
  // A copy of a data directory may have lost its modes.
  for (const name of has("store/kvdb.format") ? await readdir(directory) : []) {
    if (OWN_FILES.test(name)) await makePrivate(join(directory, name));
  }
}

function flags(directory: string, database: string, { name, listen, upnp, durability }: PeerOptions): string[] {
  const values = {
    "data-dir": directory,
    // Otherwise the node would read kvdb.toml in its directory.
    config: devNull,
    databases: database,
    "http-listen": "127.0.0.1:0",
    "p2p-listen": listen === undefined ? undefined : multiaddrs(listen),
    name,
    upnp,
    durability,
  };
  return Object.entries(values).flatMap(([flag, value]) => (value === undefined ? [] : `--${flag}=${String(value)}`));
}

/** Other users can read a process's arguments, but not its environment. */
function environment(token: string, { relay, settings }: PeerOptions): NodeJS.ProcessEnv {
  if (!["string", "undefined"].includes(typeof settings))
    throw new TypeError("settings must be text in the format of kvdb.toml");
  // Through NOTIFY_SOCKET, the node would report to systemd in the program's name.
  const inherited = Object.entries(process.env).filter(([name]) => !/^(KVDB_|NOTIFY_SOCKET$)/i.test(name));
  return {
    ...Object.fromEntries(inherited),
    KVDB_HTTP_TOKENS: `read+write+admin=${token}`,
    KVDB_OWNER_TOKEN: token,
    KVDB_OWNER_SETTINGS: settings,
    KVDB_P2P_RELAY_ADDRESS: relay,
  };
}

/**
 * Starts a standalone peer with its data in a directory, which is created if it is missing, and returns its client.
 * If another process has started a peer there in this way, it attaches to that one.
 */
export async function startPeer(directory: string, options: PeerOptions = {}): Promise<Peer> {
  checkOptions(options, [
    "database",
    "name",
    "listen",
    "relay",
    "upnp",
    "durability",
    "settings",
    "timeoutMs",
    "onLog",
  ]);
  if (!directory) throw new TypeError("the directory must not be empty");
  const path = resolve(directory);
  const database = checkedDatabase(options.database);
  const timeoutMs = checkedMs("timeoutMs", options.timeoutMs ?? 60_000, 0);
  const token = randomBytes(32).toString("hex");
  const args = ["peer", ...flags(path, database, options), "--owned-by-stdin"];
  const variables = environment(token, options);
  const binary = findBinary();
  const failure = (cause: string, retry = false) =>
    new KvdbError(`cannot start a peer in ${path}: ${cause}`, { retry });
  const began = now();
  await prepareDirectory(path).catch((error: unknown) => {
    throw failure(messageOf(error));
  });
  for (;;) {
    const child = new Child(binary, args, variables, options.onLog);
    const address = await new Promise<Awaited<Child["started"]> | "late">((done) => {
      const stopTimer = after(began + timeoutMs - now(), () => done("late"));
      void child.started.then(done).then(stopTimer);
    });
    if (address === "late") {
      child.abandon();
      throw failure(`it ${child.explain(`has not started after ${timeoutMs} ms`)}`, true);
    }
    if (address) return new Peer(child, address.url, address.token ?? token, database);
    const mayPass = child.status === EXIT_RETRY;
    if (!mayPass || now() - began > Math.min(RETRY_WINDOW_MS, timeoutMs / 2))
      throw failure(`it ${child.explain()}`, mayPass);
    await sleep(RETRY_DELAY_MS);
  }
}
