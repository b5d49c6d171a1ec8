// Derives request rates and latency quantiles from successive scrapes of /metrics.

import { request } from "./http.js";

export const WINDOW_MS = 120_000;
const READS = ["get", "get_many", "list", "siblings", "conflicts", "history"];
const WRITES = ["put", "delete", "batch", "write_many", "delete_prefix"];

/**
 * @typedef {Map<number, number>} Histogram Cumulative counts by upper bound in seconds.
 * @typedef {{time: number, uptime: number, reads: number, writes: number, latency: Histogram}} Scrape
 * @typedef {"reads" | "writes" | "p50" | "p99"} Measure
 * @typedef {{time: number} & Partial<Record<Measure, number>>} Sample
 */

export class Traffic {
  /** @type {Sample[]} */
  samples = [];
  /** @type {Scrape | null} */
  #previous = null;

  /** Adds a sample. A failed scrape or a restart of the node leaves a gap. */
  async sample() {
    const before = this.#previous;
    const now = await scrape().catch(() => null);
    const time = performance.now();
    this.#previous = now;
    this.samples = this.samples.filter((sample) => time - sample.time < WINDOW_MS);
    this.samples.push(before && now && now.uptime >= before.uptime ? between(before, now) : { time });
  }
}

/** @returns {Promise<Scrape>} */
async function scrape() {
  const text = await (await request("metrics")).text();
  const uptime = Number(/^kvdb_uptime_seconds (\S+)/m.exec(text)?.[1]);
  const totals = { time: performance.now(), uptime, reads: 0, writes: 0, latency: new Map() };
  for (const [line, count] of text.matchAll(/^kvdb_http_request_seconds_bucket\{.*\} (\S+)/gm)) {
    const route = /route="(.*?)"/.exec(line)?.[1] ?? "";
    if (!READS.includes(route) && !WRITES.includes(route)) continue;
    const bound = Number(/le="(.*?)"/.exec(line)?.[1]?.replace("+Inf", "Infinity"));
    totals.latency.set(bound, (totals.latency.get(bound) ?? 0) + Number(count));
    if (bound === Infinity) totals[READS.includes(route) ? "reads" : "writes"] += Number(count);
  }
  return totals;
}

/** @type {(before: Scrape, now: Scrape) => Sample} */
function between(before, now) {
  const seconds = (now.time - before.time) / 1000;
  const latency = new Map([...now.latency].map(([bound, count]) => [bound, count - (before.latency.get(bound) ?? 0)]));
  return {
    time: now.time,
    reads: Math.max(0, now.reads - before.reads) / seconds,
    writes: Math.max(0, now.writes - before.writes) / seconds,
    p50: quantile(latency, 0.5),
    p99: quantile(latency, 0.99),
  };
}

/**
 * Interpolates within a bucket, like Prometheus's `histogram_quantile`.
 * @type {(histogram: Histogram, fraction: number) => number | undefined}
 */
export function quantile(histogram, fraction) {
  const rank = fraction * (histogram.get(Infinity) ?? 0);
  if (rank <= 0) return undefined;
  let [lower, below] = [0, 0];
  for (const [bound, count] of histogram) {
    if (bound === Infinity) break;
    if (count >= rank) return lower + ((bound - lower) * (rank - below)) / (count - below);
    [lower, below] = [bound, count];
  }
  return lower;
}
