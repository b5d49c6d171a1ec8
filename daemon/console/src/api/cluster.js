// Reads health, membership and placement. The types list only the fields that the console uses.

import { getJson } from "./http.js";

/**
 * @typedef {{severity: "warning" | "critical", reason: string, message: string, seconds: number,
 *   database: string | null}} Condition
 * @typedef {{peer_id: string, connected: boolean, behind_blocks: number, ahead_blocks: number,
 *   lag_seconds: number}} Link
 * @typedef {{state: "ok" | "warning" | "critical", conditions: Condition[], counts: Record<string, number>,
 *   peers: Link[]}} Health
 * @typedef {{peer_id: string, addresses: string[], round_trip_ms: number | null}} Connection
 * @typedef {{peer_id: string, name: string | null, standing: string, draining: boolean, zone?: string | null}} Member
 * @typedef {{peer_id: string, name: string | null, read_only: boolean, site: string | null,
 *   last_sync_seconds: number | null, excluded_writes: number, report: Report | null}} Replica
 * @typedef {{health: Health["state"], conditions: string[], free_bytes: number | null, unsent_writes: number,
 *   age_seconds: number}} Report
 * @typedef {{offline_seconds: number | null, unsent_writes: number | null, members: string[],
 *   grant: {databases: string[], writable: string[], add_only?: string[]} | null}} Progress
 * @typedef {{name: string, keys: number | null, unavailable?: string | null}} DatabaseSummary
 * @typedef {{name: string, holders: number, durability: string, survives?: number | null,
 *   voters?: {name: string, peer_ids: string[]}[],
 *   claims: {id: string, name: string, peer_id: string, state: string}[]}} Placement
 * @typedef {{database: string, limit_bytes: number, used_bytes: number | null, refusals: number,
 *   missing: boolean}} Quota
 * @typedef {{database: string, peer_id: string | null, phase: string, keys: number, keys_left: number,
 *   received_bytes: number, bytes_per_second: number, lacks_space?: boolean}} Transfer
 * @typedef {{live_bytes: number, history_bytes: number, engine_bytes: number}} DiskUse
 * @typedef {{database: string, peer_ids: string[], unsent_writes: number, lookup_failure?: string,
 *   paused?: boolean}} OfflineGroup
 * @typedef {{after?: string, limit: number}} Page
 * @typedef {Awaited<ReturnType<typeof readCluster>>} Cluster
 */

/** @type {<Item>(path: string, field: string, query?: Page) => Promise<Item[]>} */
async function getList(path, field, query) {
  return Reflect.get(await getJson(path, { query }), field);
}

/** @type {(query: Page) => Promise<{databases: DatabaseSummary[], next: string | null}>} */
export const listDatabases = (query) => getJson("v1/databases", { query });

/** @type {() => Promise<Member[]>} */
export const listMembers = () => getList("v1/fleet/members", "members");

/** @type {() => Promise<Replica[]>} */
export const listReplicas = () => getList("v1/fleet/replicas", "replicas");

/** @type {(query: Page) => Promise<Placement[]>} */
const listPlacements = (query) => getList("v1/fleet/placement", "databases", query);

/** @type {() => Promise<{health: Health, peers: Connection[], conflicts: Record<string, number>,
 *   quotas?: Quota[], transfers?: Transfer[], replica?: object, listen: string[], disk: DiskUse,
 *   not_caught_up?: Record<string, string[]>, names?: Record<string, string>, offline?: OfflineGroup[],
 *   directories: {free_bytes: number | null}[]}>} */
export const readStatus = () => getJson("v1/status");

/**
 * @param {boolean} fleet
 * @param {Page} page
 */
export async function readCluster(fleet, page) {
  const [status, databases, members, replicas, placements] = await Promise.all([
    readStatus(),
    listDatabases(page),
    fleet ? listMembers() : [],
    fleet ? listReplicas() : [],
    fleet ? listPlacements(page) : [],
  ]);
  // The list of placements has single partitions, which also displace other databases from its page.
  const unplaced = databases.databases.filter(({ name }) => fleet && !placements.some((it) => it.name === name));
  const more = await Promise.all(unplaced.map(({ name }) => getJson(`v1/fleet/placement/${name}`)));
  const all = [...placements, ...more];
  const { health, peers: connections, listen, disk, directories, quotas = [], transfers = [] } = status;
  const conflicts = new Map(Object.entries(status.conflicts));
  /** @type {Progress | null} */
  const progress = status.replica ? await getJson("v1/replica") : null;
  const node = { health, connections, listen, disk, directories, conflicts, quotas, transfers, progress };
  const unsynced = new Set(Object.values(status.not_caught_up ?? {}).flat());
  const offline = status.offline ?? [];
  const behind = Object.keys(status.not_caught_up ?? {}).filter((name) => !offline.some((it) => it.database === name));
  return { fleet, unsynced, behind, offline, ...node, ...databases, members, replicas, placements: all };
}
