//! Collects all metrics in the Prometheus text format.

use std::fmt;

use hoarder::Controller;
use hoarder::membership::Heard;
use hoarder::registry::ClaimState;
use kvdb::ShardStatus;
use kvdb_client::api::{DatabaseStats, OpenDatabase};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Metric, Registry};

use super::auth::Caller;
use super::backend::{Member, Service};
use super::fleet::claim_state;
use super::metrics::Metrics;
use super::node::open_databases;
use crate::config::Scope;
use crate::problem::Problem;

pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(crate) async fn collect(caller: &Caller) -> Result<String, Problem> {
    let service = caller.authorize(Scope::Read)?;
    let mut out = Scrape(String::new());
    node(service, &mut out);
    if let Some(member) = service.member() {
        fleet(member, &mut out).await?;
        fleet_requests(member, &service.metrics, &mut out);
    }
    storage(service, &mut out).await?;
    Ok(out.0)
}

fn node(service: &Service, out: &mut Scrape) {
    let status = service.node.status();
    let peers = service.node.peers();
    let disagreeing = peers
        .iter()
        .filter(|peer| peer.databases.iter().any(|database| database.disagrees));
    let directories = |fault: fn(&ShardStatus) -> bool| status.shards.iter().map(fault).enumerate();
    out.metric("http_requests_total", "HTTP responses, by route and status")
        .encode(service.metrics.requests.clone());
    out.metric("http_items_total", "Results within multi-key requests")
        .encode(service.metrics.items.clone());
    out.metric("http_connections_waited_total", "Connections queued")
        .encode(service.metrics.connections_waited.clone());
    out.metric("peers", "Peers connected").value(peers.len());
    out.metric("peers_disagreeing", "Peers with divergent state")
        .value(disagreeing.count());
    out.metric("poisoned", "1 when the store refuses writes")
        .value(status.poisoned.is_some());
    out.metric("waiting_bytes", "Bytes queued for the engine")
        .value(status.waiting_bytes);
    out.metric("watchers", "Watches open")
        .value(status.watchers);
    out.metric("uptime_seconds", "Node uptime")
        .value(service.started.elapsed().as_secs());
    out.metric("directory_poisoned", "1 if it rejects writes")
        .by("directory", directories(|one| one.poisoned.is_some()));
    out.metric("directory_unavailable", "1 if it could not be opened")
        .by("directory", directories(|one| one.unavailable.is_some()));
    out.metric("directory_failing", "1 if its last read check failed")
        .by("directory", directories(|one| one.failing.is_some()));
    out.metric("network_total", "Network events, by kind")
        .by("kind", service.node.network_counters());
}

async fn storage(service: &Service, out: &mut Scrape) -> Result<(), Problem> {
    let disk = service.with_node(|node| node.disk_use()).await?;
    let disk = [
        ("live", disk.live),
        ("history", disk.history),
        ("engine", disk.engine),
    ];
    let stalls = service.with_node(|node| Ok(node.write_stalls())).await?;
    let databases = open_databases(service).await?;
    let each = |value: fn(&DatabaseStats) -> u64| {
        databases.iter().filter_map(move |database| match database {
            OpenDatabase::Stats(stats) => Some((&stats.name, value(stats))),
            OpenDatabase::Failing { .. } => None,
        })
    };
    out.metric("disk_use_bytes", "Estimated disk usage, by kind")
        .by("kind", disk);
    out.metric("write_stalls_total", "Write stalls caused by a slow disk")
        .value(stalls);
    out.metric("keys", "Keys with a live value")
        .by("database", each(|stats| stats.keys));
    out.metric("revision", "Blocks merged on this node")
        .by("database", each(|stats| stats.revision));
    out.metric("heads", "Blocks that no other merged block builds on")
        .by("database", each(|stats| stats.heads as u64));
    out.metric("replicas", "Replica ids that have written to the database")
        .by("database", each(|stats| stats.replicas as u64));
    out.metric("pending_blocks", "Received blocks waiting for dependencies")
        .by("database", each(|stats| stats.pending_blocks as u64));
    out.metric("pending_bytes", "Bytes of blocks waiting for dependencies")
        .by("database", each(|stats| stats.pending_bytes as u64));
    out.metric("contradictions", "Blocks that contradict merged blocks")
        .by("database", each(|stats| stats.contradictions as u64));
    out.metric("history_bytes", "History retained for lagging peers")
        .by("database", each(|stats| stats.history_bytes));
    out.metric("unsafe_bytes", "Under-replicated history")
        .by("database", each(|stats| stats.unsafe_bytes));
    out.metric("disk_bytes", "Estimated database size on disk")
        .by("database", each(|stats| stats.disk_bytes));
    Ok(())
}

async fn fleet(member: &Member, out: &mut Scrape) -> Result<(), Problem> {
    let stats = member.fleet.look(Controller::figures).await?;
    let claims = [ClaimState::Joining, ClaimState::Ready, ClaimState::Leaving]
        .map(|state| (claim_state(state), *stats.claims.get(&state).unwrap_or(&0)));
    let heartbeats = [
        ("counted", Heard::Counted),
        ("unconfirmed", Heard::Unconfirmed),
        ("old", Heard::Old),
        ("stranger", Heard::Stranger),
        ("forged", Heard::Forged),
        ("malformed", Heard::Malformed),
    ]
    .map(|(label, kind)| (label, *stats.heard.get(&kind).unwrap_or(&0)));
    let (open, closed) = member.fleet.open_databases();
    let (full, unreached) = member.fleet.lost_frames();
    out.metric("fleet_members", "Members, dead ones included")
        .value(stats.known);
    out.metric("fleet_members_live", "Live members, this one included")
        .value(stats.live);
    out.metric("fleet_frozen", "1 while fewer than half are live")
        .value(stats.frozen);
    out.metric("fleet_draining", "1 while this member is draining")
        .value(stats.draining);
    out.metric("fleet_databases", "Databases of the fleet")
        .value(stats.databases);
    out.metric("fleet_serving", "Databases served by this member")
        .value(stats.serving);
    out.metric("fleet_waiting_writes", "Writes awaiting confirmation")
        .value(stats.waiting);
    out.metric("fleet_calls", "Fleet calls in progress")
        .value(stats.calls);
    out.metric("fleet_refused_records_total", "Invalid registry entries")
        .value(stats.refused);
    out.metric("fleet_open_databases", "Databases open on this member")
        .value(open);
    out.metric("fleet_closed_databases_total", "Idle databases closed")
        .value(closed);
    out.metric("fleet_claims", "Claims of this member, by state")
        .by("state", claims);
    out.metric("fleet_heartbeats_total", "Heartbeats received, by validity")
        .by("worth", heartbeats);
    out.metric("fleet_lost_frames_total", "Outgoing frames dropped")
        .by("why", [("full", full), ("unreached", unreached)]);
    Ok(())
}

fn fleet_requests(member: &Member, metrics: &Metrics, out: &mut Scrape) {
    let counts = &metrics.writes;
    let writes = [
        ("confirmed", counts.confirmed.get()),
        ("unconfirmed", counts.unconfirmed.get()),
        ("not_enough_holders", counts.not_enough_holders.get()),
        ("not_ready", counts.not_ready.get()),
        ("unknown", counts.unknown.get()),
        ("refused", counts.refused.get()),
    ];
    let typed = member.fleet.forwarding_stats();
    let legacy = *member.legacy.stats();
    let sent = [
        ("answered", typed.answered + legacy.answered),
        ("stale_view", typed.stale_view + legacy.stale_view),
        ("missed", typed.missed + legacy.missed),
    ];
    let received = [
        ("member", typed.accepted + legacy.accepted),
        ("no_place", typed.overloaded + legacy.overloaded),
        ("stranger", typed.non_member + legacy.non_member),
    ];
    out.metric("fleet_writes_total", "Fleet writes, by outcome")
        .by("outcome", writes);
    out.metric("fleet_forwarded_requests_total", "Requests sent to members")
        .by("outcome", sent);
    out.metric("fleet_member_requests_total", "Requests from other nodes")
        .by("outcome", received);
    out.metric("fleet_write_seconds", "Fleet write latency")
        .encode(metrics.write_seconds.clone());
}

struct Scrape(String);

impl Scrape {
    /// Begins the metric `kvdb_{name}`, which is a counter if the name ends in `_total`.
    fn metric(&mut self, name: &'static str, help: &'static str) -> Descriptor<'_> {
        let out = &mut self.0;
        Descriptor { out, name, help }
    }
}

#[must_use]
struct Descriptor<'a> {
    out: &'a mut String,
    name: &'static str,
    help: &'static str,
}

impl Descriptor<'_> {
    fn value(self, value: impl TryInto<u64>) {
        let value = value.try_into().unwrap_or(u64::MAX);
        if self.name.ends_with("_total") {
            self.encode(ConstCounter::new(value));
        } else {
            self.encode(ConstGauge::new(value));
        }
    }

    /// One sample for each value of a label.
    fn by<L: ToString, V: TryInto<u64>>(
        self,
        label: &'static str,
        values: impl IntoIterator<Item = (L, V)>,
    ) {
        let sample =
            |(text, value): (L, V)| (text.to_string(), value.try_into().unwrap_or(u64::MAX));
        let metric = Labelled {
            is_counter: self.name.ends_with("_total"),
            label,
            samples: values.into_iter().map(sample).collect(),
        };
        self.encode(metric);
    }

    /// The library writes `OpenMetrics`. Format 0.0.4, which every scraper reads, differs in that a
    /// counter's HELP and TYPE include `_total`, and whole bucket bounds have no `.0`.
    fn encode(self, metric: impl Metric) {
        let is_histogram = matches!(metric.metric_type(), MetricType::Histogram);
        let family = self.name.trim_end_matches("_total");
        let mut registry = Registry::with_prefix("kvdb");
        registry.register(family, self.help, metric);
        let mut lines = String::new();
        if text::encode_registry(&mut lines, &registry).is_err() {
            return tracing::error!(self.name, "cannot encode metric");
        }
        self.out.push_str(&if is_histogram {
            lines.replace(".0\"}", "\"}")
        } else {
            lines.replace(
                &format!(" kvdb_{family} "),
                &format!(" kvdb_{} ", self.name),
            )
        });
    }
}

#[derive(Debug)]
struct Labelled {
    is_counter: bool,
    label: &'static str,
    samples: Vec<(String, u64)>,
}

impl EncodeMetric for Labelled {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        self.samples.iter().try_for_each(|(text, value)| {
            let labels = [(self.label, text)];
            let encoder = encoder.encode_family(&labels)?;
            if self.is_counter {
                ConstCounter::new(*value).encode(encoder)
            } else {
                ConstGauge::new(*value).encode(encoder)
            }
        })
    }

    fn metric_type(&self) -> MetricType {
        if self.is_counter {
            MetricType::Counter
        } else {
            MetricType::Gauge
        }
    }
}
