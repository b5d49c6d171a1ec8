// Members, edge replicas and other peers, with this node's link to each.

/** @import { Cluster, Link, Replica } from "../../api/cluster.js" */
/** @import { Session } from "../../api/session.js" */
/** @import { Tone } from "../../components/widgets.js" */
import { badge, card, muted, row, table } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { duration, NONE, plural, printable, size } from "../../lib/format.js";
import { linkMap } from "./links.js";

/** @typedef {ReturnType<typeof describeNode>} NodeSummary */

/** @type {Record<string, Tone>} */
const TONES = { live: "ok", suspect: "warning", offline: "neutral" };

/** @type {(cluster: Cluster, session: Session) => HTMLElement} */
export function nodesCard(cluster, session) {
  const known = [session.node ?? [], cluster.members, cluster.replicas, cluster.health.peers].flat();
  const nodes = [...new Set(known.map((node) => node.peer_id))].map((id) => describeNode(id, cluster, session));
  nodes.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  const rows = nodes.map((node) => ({
    key: node.id,
    cells: [
      row(h("strong", { title: node.id }, node.name), node.zone && muted(node.zone)),
      node.role,
      row(badge(node.tone, node.state), node.draining && badge("info", "draining")),
      addressText(node.addresses),
      node.self ? muted("this node") : linkText(node),
      node.edge ? syncText(node.edge) : node.link ? lagText(node.link, node.synced) : NONE,
    ],
  }));
  const list = table(["Name", "Role", "State", "Address", "Link", "Replication"], rows);
  return card("Nodes", diskText(cluster), h("div", { class: "nodes" }, list, linkMap(nodes)));
}

/**
 * @param {string} id
 * @param {Cluster} cluster
 * @param {Session} session
 */
function describeNode(id, cluster, session) {
  const isNode = (/** @type {{peer_id: string}} */ other) => other.peer_id === id;
  const self = id === session.node?.peer_id;
  const member = cluster.members.find(isNode);
  const connection = cluster.connections.find(isNode);
  const state = member?.standing ?? (self || connection ? "live" : "offline");
  const edge = cluster.replicas.find(isNode);
  const replica = self ? session.node?.replica : edge;
  const replicaRole = replica && (replica.read_only ? "Read-only replica" : "Replica");
  // Besides the members, an edge replica syncs only with the replicas of its site.
  const otherRole = cluster.progress?.members.length ? "Replica" : "Peer";
  return {
    id,
    self,
    connection,
    addresses: self ? cluster.listen : (connection?.addresses ?? []),
    name: session.nameOf(id),
    role: member || cluster.progress?.members.includes(id) ? "Member" : (replicaRole ?? otherRole),
    state: state === "twice" ? "duplicate identity" : state,
    tone: TONES[state] ?? "critical",
    edge,
    zone: member?.zone ?? edge?.site,
    draining: member?.draining,
    link: cluster.health.peers.find(isNode),
    synced: !cluster.unsynced.has(id),
  };
}

/**
 * Members do not report their disks to each other. The free space is that of the fullest disk.
 * @param {Cluster} cluster
 */
function diskText({ disk, directories }) {
  const used = size(disk.live_bytes + disk.history_bytes + disk.engine_bytes);
  const free = Math.min(...directories.map((it) => it.free_bytes ?? Infinity));
  return muted(`This node's disk: ${used} used`, free < Infinity && `, ${size(free)} free`);
}

/**
 * Shows one address as a host and port, preferably one that other machines can reach.
 * @param {string[]} addresses
 */
function addressText(addresses) {
  const address = addresses.find((it) => !/^\/ip(4\/127\.|6\/::1\/)/.test(it)) ?? addresses[0];
  if (!address) return NONE;
  const [, kind, host, port] = /^\/(\w+)\/([^/]+)\/(?:tcp|udp)\/(\d+)/.exec(address) ?? [];
  const text = port ? `${kind === "ip6" ? `[${host}]` : host}:${port}` : address;
  return h("code", { title: addresses.join("\n") }, address.includes("/p2p-circuit") && "via ", printable(text));
}

/** @param {NodeSummary} node */
function linkText({ connection }) {
  if (!connection) return "disconnected";
  const kind = connection.addresses[0]?.includes("/p2p-circuit") ? "relayed" : "direct";
  const roundTrip = connection.round_trip_ms !== null && muted(` ${duration(connection.round_trip_ms / 1000)}`);
  return h("span", {}, kind, roundTrip);
}

/**
 * The API counts from this node's side, whereas a row describes the peer.
 * @param {Link} link
 * @param {boolean} synced Whether the databases that the two nodes share have caught up.
 */
function lagText({ connected, ahead_blocks, behind_blocks, lag_seconds }, synced) {
  const parts = [
    ahead_blocks > 0 && `${plural(ahead_blocks, "block")} behind`,
    behind_blocks > 0 && `${plural(behind_blocks, "block")} ahead`,
    lag_seconds >= 1 && `lag ${duration(lag_seconds)}`,
  ];
  return parts.filter(Boolean).join(", ") || (!connected ? NONE : synced ? "in sync" : "not caught up");
}

/** @param {Replica} replica */
function syncText({ last_sync_seconds: seconds, excluded_writes: excluded }) {
  const synced = seconds === null ? "never synced" : `synced ${duration(Math.max(seconds, 1))} ago`;
  return row(synced, excluded > 0 && badge("warning", `${plural(excluded, "write")} excluded`));
}
