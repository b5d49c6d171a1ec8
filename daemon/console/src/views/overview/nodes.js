// Members, edge replicas and other peers, with this node's link to each.

/** @import { Cluster, Link, Replica } from "../../api/cluster.js" */
/** @import { Session } from "../../api/session.js" */
/** @import { Tone } from "../../components/widgets.js" */
import { badge, card, muted, row, table } from "../../components/widgets.js";
import { h } from "../../lib/dom.js";
import { duration, NONE, plural } from "../../lib/format.js";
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
      node.self ? muted("this node") : linkText(node),
      node.edge ? syncText(node.edge) : node.link ? lagText(node.link) : NONE,
    ],
  }));
  const list = table(["Name", "Role", "State", "Link", "Replication"], rows);
  return card("Nodes", null, h("div", { class: "nodes" }, list, linkMap(nodes)));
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
  return {
    id,
    self,
    connection,
    name: session.nameOf(id),
    role: member ? "Member" : (replicaRole ?? "Peer"),
    state: state === "twice" ? "duplicate identity" : state,
    tone: TONES[state] ?? "critical",
    edge,
    zone: member?.zone ?? edge?.site,
    draining: member?.draining,
    link: cluster.health.peers.find(isNode),
  };
}

/** @param {NodeSummary} node */
function linkText({ connection }) {
  if (!connection) return "disconnected";
  const kind = connection.addresses[0]?.includes("/p2p-circuit") ? "relayed" : "direct";
  const roundTrip = connection.round_trip_ms !== null && muted(` ${duration(connection.round_trip_ms / 1000)}`);
  return h("span", { title: connection.addresses.join("\n") }, kind, roundTrip);
}

/**
 * The API counts from this node's side, whereas a row describes the peer.
 * @param {Link} link
 */
function lagText({ connected, ahead_blocks, behind_blocks, lag_seconds }) {
  const parts = [
    ahead_blocks > 0 && `${plural(ahead_blocks, "block")} behind`,
    behind_blocks > 0 && `${plural(behind_blocks, "block")} ahead`,
    lag_seconds >= 1 && `lag ${duration(lag_seconds)}`,
  ];
  return parts.filter(Boolean).join(", ") || (connected ? "in sync" : NONE);
}

/** @param {Replica} replica */
function syncText({ last_sync_seconds: seconds, excluded_writes: excluded }) {
  const synced = seconds === null ? "never synced" : `synced ${duration(Math.max(seconds, 1))} ago`;
  return row(synced, excluded > 0 && badge("warning", `${plural(excluded, "write")} excluded`));
}
