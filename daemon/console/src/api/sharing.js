// Tickets and subscriptions of a standalone peer. A ticket travels only in bodies, never in a URL.

import { getJson } from "./http.js";

/** A change can wait for other peers, and only the node's response says why they failed. */
const CHANGE_TIMEOUT_MS = 120_000;

/**
 * @typedef {{peer_id: string, name: string | null, right: string, state: string, link: string,
 *   lacks_blocks: number | null, last_seen_ms?: number, outdated: boolean}} Subscriber
 * @typedef {{database: string, has_tickets: boolean, right: string, state: string, caught_up: boolean,
 *   missing_blocks: number, refused_blocks: number, unsent_blocks: number, obstacle?: string, owner?: string,
 *   subscribers: Subscriber[]}} Subscription
 * @typedef {{id: string, right: string, expires_ms: number, uses_left?: number}} IssuedTicket
 * @typedef {{database: string, ticket: string, notes?: string[]}} Shared
 */

/** @type {(database: string, rest: string) => string} */
const path = (database, rest) => `v1/databases/${encodeURIComponent(database)}/${rest}`;

/** @type {<Result>(method: string, path: string, body?: object) => Promise<Result>} */
function change(method, path, body) {
  const json = body && { headers: { "content-type": "application/json" }, body: JSON.stringify(body) };
  return getJson(path, { method, timeoutMs: CHANGE_TIMEOUT_MS, ...json });
}

/** @type {(database: string, signal?: AbortSignal) => Promise<Subscription>} */
export const readSubscription = (database, signal) => getJson(path(database, "subscribers"), { signal });

/** @type {(database: string, signal: AbortSignal) => Promise<{tickets: IssuedTicket[]}>} */
export const listTickets = (database, signal) => getJson(path(database, "tickets"), { signal });

/**
 * @type {(request: {database: string, read_only: boolean, ttl_ms: number, leave_peers: boolean,
 *   uses: number}) => Promise<Shared>}
 */
export const share = (request) => change("POST", "v1/tickets", request);

/** @type {(database: string, id: string) => Promise<Subscription>} */
export const revokeTicket = (database, id) => change("POST", path(database, "revoke-ticket"), { ticket_or_id: id });

/** @type {(ticketOrName: string, merge: boolean) => Promise<Subscription>} */
export const subscribe = (ticketOrName, merge) =>
  change("POST", "v1/subscriptions", { ticket_or_name: ticketOrName, merge });

/** @type {(database: string) => Promise<Subscription>} */
export const pause = (database) => change("POST", path(database, "pause"));

/** @type {(database: string, force: boolean) => Promise<unknown>} */
export const unsubscribe = (database, force) => change("POST", path(database, `unsubscribe?force=${force}`));

/** @type {(database: string, peerId: string) => Promise<Subscription>} */
export const removeSubscriber = (database, peerId) => change("DELETE", path(database, `subscribers/${peerId}`));

/** @type {(database: string, peerId: string) => Promise<Subscription>} */
export const makeReadOnly = (database, peerId) => change("POST", path(database, `subscribers/${peerId}/read-only`));
