/** Tickets, subscriptions and subscribers of a standalone peer. */

import { type Call, type Cancellable, jsonBody } from "./call.js";
import { camelCase } from "./encoding.js";
import { hasCode, isTemporary, KvdbError, MaybeWritten, nameOptions } from "./errors.js";
import { checkedMs, checkOptions, encodeConditions } from "./model.js";
import type { Transport } from "./transport.js";
import { after, now } from "./waiting.js";

const TICKET_PREFIX = "kvdbticket";
const NO_TICKET = `the text is no ticket, which starts with ${TICKET_PREFIX}, so it was taken as the name of a database`;
/** Lets a call with a timeout of 0 succeed. */
const MIN_CONFIRM_MS = 1000;
/** A writer that connects just after a reader removes most obstacles. */
const OBSTACLE_GRACE_MS = 2000;
const POLL_INTERVAL_MS = 100;

export interface ShareOptions extends Cancellable {
  readOnly?: boolean;
  /** How long the ticket admits nodes; by default a day. */
  ttlMs?: number;
  /** How many nodes the ticket admits; by default one. */
  uses?: number;
  /**
   * Admit the node with this peer id at once. The ticket is then only for it, and needs no connection. With an address before
   * the id, as in `/ip4/203.0.113.7/tcp/7071/p2p/ID`, the server dials the node there from now on.
   */
  peer?: string;
  /** Has no effect, since every new group has an owner. */
  owned?: boolean;
  /** Leave the present group, and found a new one from this copy. */
  newGroup?: boolean;
  /** Confirms that the database stops syncing with peers that have no ticket. */
  leavePeers?: boolean;
}

export interface Shared {
  /** The secret with which other peers subscribe. */
  ticket: string;
  /** Says from where the ticket works, for the user who passes it on. It is empty if the ticket needs no connection. */
  reach: string;
}

export interface WaitOptions extends Cancellable {
  /** By default there is no limit. */
  timeoutMs?: number;
}

export interface SubscribeOptions extends WaitOptions {
  /** Add the server's own values under that name to the group's. A ticket for the database `default` always needs this. */
  merge?: boolean;
  /** Move the server's copy from its present group to the ticket's. */
  leaveGroup?: boolean;
  /** In such a move, undo the writes that the new group lacks. */
  setAside?: boolean;
}

/** A ticket without its secret. */
export interface IssuedTicket {
  id: string;
  right: "write" | "read";
  expiresMs: number;
  /** How many further nodes it admits. A ticket of release 0.8.0 or earlier lacks this, and admits any number. */
  usesLeft?: number;
}

export interface Subscriber {
  peerId: string;
  /** What the node calls itself. It need not be unique. */
  name: string | null;
  right: "write" | "read" | "removed";
  state: "active" | "paused" | "left" | "unavailable";
  /** `local` is the server itself. A node that `differs` has another list of subscribers. */
  link: "local" | "offline" | "connected" | "differs" | "refuses";
  /** The server's blocks that the node has not acknowledged, or null if the two have not synced. */
  lacksBlocks: number | null;
  /** The peer id of the writer that last admitted the node or raised its right. */
  admittedBy?: string;
  /** The node may write, and is not known to have heard of every removal and restriction. */
  unaware?: boolean;
}

/** The server's subscription to a database. */
export interface Subscription extends Pick<Subscriber, "right" | "state"> {
  database: string;
  hasTickets: boolean;
  caughtUp: boolean;
  /** The blocks that the server has yet to fetch. */
  missingBlocks: number;
  /** The blocks that the group would lose with the server's copy. */
  unsentBlocks: number;
  subscribers: Subscriber[];
  /** Why the server cannot catch up until a user acts. */
  obstacle?: string;
  /** The peer id of the only node that may change the group. */
  owner?: string;
  /** After a removal or restriction: the nodes that the subscriber has admitted, and the databases that it still shares. */
  remainingAccess?: { peerId: string; admitted: string[]; databases: string[] };
}

export async function askPeer<T = Subscription>(transport: Transport, call: Call): Promise<T> {
  transport.checkOneServer("each peer has its own subscriptions");
  const effect = call.method === "GET" ? undefined : "the change may have been made";
  return camelCase(await transport.json({ ...call, effect, isUrgent: true, repeat: "if_not_ready" })) as T;
}

/** Returns null if the work takes longer than that. */
function within<T>(transport: Transport, ms: number, call: Call): Promise<T | null> {
  return transport.scopes.run(call.signal, async (scope) => {
    const late = new Error("the time has passed");
    scope.defer(after(ms, () => scope.abort(late)));
    return askPeer<T>(transport, { ...call, signal: scope.signal }).catch((error: unknown) => {
      if (error === late) return null;
      throw error;
    });
  });
}

export async function share(transport: Transport, options: ShareOptions): Promise<Shared> {
  checkOptions(options, ["readOnly", "ttlMs", "uses", "peer", "owned", "newGroup", "leavePeers", "signal"]);
  const body = jsonBody({
    database: transport.database,
    read_only: options.readOnly,
    uses: options.uses,
    peer_id: options.peer,
    owned: options.owned,
    new_group: options.newGroup,
    leave_peers: options.leavePeers,
    ...encodeConditions({ ttlMs: options.ttlMs }),
  });
  const call = { method: "POST", route: "/v1/tickets", body, signal: options.signal };
  const { ticket, notes = [] } = await askPeer<{ ticket: string; notes?: string[] }>(transport, call);
  return { ticket, reach: notes.join("\n") };
}

export async function subscribe(
  transport: Transport,
  ticket: string,
  options: SubscribeOptions,
): Promise<Subscription> {
  checkOptions(options, ["merge", "leaveGroup", "setAside", "timeoutMs", "signal"]);
  if (typeof ticket !== "string") throw new TypeError("the ticket must be a string, such as (await db.share()).ticket");
  const { merge, leaveGroup, setAside, timeoutMs = Infinity, signal } = options;
  const giveUp = now() + checkedMs("timeoutMs", timeoutMs, 0);
  const body = jsonBody({ ticket_or_name: ticket, merge, leave_group: leaveGroup, set_aside: setAside });
  // A timeout of 0 only skips the wait to catch up.
  const limitMs = timeoutMs ? Math.max(timeoutMs, MIN_CONFIRM_MS) : Infinity;
  const call = { method: "POST", route: "/v1/subscriptions", body, signal };
  const status = await within<Subscription & { offline?: boolean }>(transport, limitMs, call);
  if (!status) {
    const advice = ticket.includes(TICKET_PREFIX) ? "check that a writer is reachable" : NO_TICKET;
    const message = `not subscribed within ${timeoutMs} ms, but that may still succeed; ${advice}`;
    throw new MaybeWritten(message, { retry: true });
  }
  return status.offline ? status : catchUp(transport, status, giveUp, signal);
}

/** Polls a subscription until it has caught up. */
export async function catchUp(
  transport: Transport,
  first: Subscription,
  giveUp: number,
  signal: AbortSignal | undefined,
): Promise<Subscription> {
  const name = first.database;
  const call = { method: "GET", route: `/v1/databases/${name}/subscribers`, signal };
  const behind = (cause: string) =>
    new KvdbError(`${name} has not caught up${cause}`, { code: "not_caught_up", retry: true });
  let unblocked = now();
  for (let status = first; ; status = await askPeer(transport, call)) {
    if (status.right === "removed") {
      const advice = "get a new ticket, or found a new group with share({ newGroup: true })";
      throw new KvdbError(`this node was removed from the group of ${name}; ${advice}`, {
        code: "forbidden",
        reason: "removed",
      });
    }
    if (status.state === "paused" || status.state === "left") {
      throw new KvdbError(`${name} is paused or unsubscribed; resume it with subscribe()`);
    }
    if (status.caughtUp && (await isConfirmed(transport, call, giveUp))) return status;
    if (!status.obstacle) unblocked = now();
    else if (now() >= unblocked + OBSTACLE_GRACE_MS) throw behind(`: ${nameOptions(status.obstacle)}`);
    if (now() >= giveUp) {
      const connected = status.subscribers.filter(({ link }) => link === "connected" || link === "differs");
      throw behind(` yet: ${status.missingBlocks} blocks to fetch, ${connected.length} subscribers connected`);
    }
    await transport.pause(POLL_INTERVAL_MS, signal);
  }
}

/** Has the server ask its peers, because a write that has just returned at one may still be on its way. */
async function isConfirmed(transport: Transport, call: Call, giveUp: number): Promise<boolean> {
  try {
    const limitMs = Math.max(giveUp - now(), MIN_CONFIRM_MS);
    const status = await within<Subscription>(transport, limitMs, { ...call, params: { confirmed: true } });
    return status?.caughtUp ?? false;
  } catch (error) {
    // Release 0.6.0 lacks the parameter.
    if (hasCode(error, "bad_request")) return true;
    if (isTemporary(error)) return false;
    throw error;
  }
}
