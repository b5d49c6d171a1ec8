// The overview: health, nodes, traffic and databases, as this node sees them.

/** @import { Context } from "../index.js" */
import { readCluster } from "../../api/cluster.js";
import { chart } from "../../components/chart.js";
import { live } from "../../components/live.js";
import { h } from "../../lib/dom.js";
import { duration, rounded } from "../../lib/format.js";
import { databasesCard } from "./databases.js";
import { healthCard } from "./health.js";
import { nodesCard } from "./nodes.js";
import { quotasCard } from "./quotas.js";
import { progressCard, reportsCard } from "./replicas.js";
import { transfersCard } from "./transfers.js";

const PAGE_DATABASES = 25;

/** @param {Context} context */
export function overviewPage({ session, traffic, route, signal }) {
  return live(signal, async () => {
    const cluster = await readCluster(Boolean(session.node?.fleet), { after: route.after, limit: PAGE_DATABASES });
    const throughput = chart("Throughput", traffic.samples, ["reads", "writes"], (rate) => `${rounded(rate)}/s`);
    const latency = chart("Latency", traffic.samples, ["p50", "p99"], duration);
    return [
      healthCard(cluster, session),
      cluster.transfers.length > 0 && transfersCard(cluster.transfers, session),
      cluster.progress !== null && progressCard(cluster.progress),
      nodesCard(cluster, session),
      reportsCard(cluster.replicas, session),
      h("div", { class: "columns" }, throughput, latency),
      databasesCard(cluster, session, route),
      cluster.quotas.length > 0 && quotasCard(cluster.quotas),
    ];
  });
}
