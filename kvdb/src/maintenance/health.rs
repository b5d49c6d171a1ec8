//! Drives the health monitor: samples the node periodically and publishes the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvdb_proto::engine::history::HistoryOptions;
use kvdb_proto::health::internal::GenerationCheck;
use kvdb_proto::health::{FleetSample, Health, Monitor, Reason, Sample, Subject, sample_interval};
use kvdb_proto::limits::HEALTH_TIMEOUT;
use kvdb_proto::replication::access::Policy;
use libp2p::PeerId;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::salvage::SalvageIndex;
use crate::options::NetworkOptions;
use crate::shards::Shards;
use crate::transport::NetHandle;

/// The node's ends of the channels to its [`HealthTask`].
#[derive(Debug)]
pub(crate) struct HealthHandle {
    pub(crate) latest: watch::Receiver<Report>,
    pub(crate) fleet: watch::Sender<Option<FleetSample>>,
    pub(crate) application: watch::Sender<Vec<(Reason, String)>>,
    pub(crate) salvage: Arc<SalvageIndex>,
    /// When each subscriber was last connected, in Unix ms.
    pub(crate) last_seen: watch::Sender<BTreeMap<PeerId, u64>>,
}

/// The result of a sample.
#[derive(Debug, Default)]
pub(crate) struct Report {
    health: Health,
    taken_at: Option<Instant>,
}

impl Report {
    pub(crate) fn current(&self) -> Health {
        self.health
            .clone()
            .aged(self.taken_at.map_or_default(|it| it.elapsed()))
    }
}

/// The options that determine what is healthy.
pub(crate) struct HealthOptions {
    history: HistoryOptions,
    mdns: bool,
}

impl HealthOptions {
    pub(crate) fn new(network: Option<&NetworkOptions>, history: HistoryOptions) -> Self {
        Self {
            history,
            // Rosters name the peers of a node that admits only subscribers, so mDNS does not imply that it expects any.
            mdns: network.is_some_and(|network| network.mdns && !network.allowed().is_empty()),
        }
    }
}

pub(crate) struct HealthTask {
    shards: Arc<Shards>,
    net: Option<NetHandle>,
    options: HealthOptions,
    monitor: Monitor,
    generations: GenerationCheck,
    started: Instant,
    latest: watch::Sender<Report>,
    fleet: watch::Receiver<Option<FleetSample>>,
    clocks: Arc<super::clocks::Clocks>,
    application: watch::Sender<Vec<(Reason, String)>>,
    salvage: Arc<SalvageIndex>,
    salvage_scan: Option<JoinHandle<()>>,
    last_seen: watch::Receiver<BTreeMap<PeerId, u64>>,
}

impl HealthTask {
    /// Takes the first sample, so that a node reports bad settings as soon as it is open.
    pub(crate) async fn new(
        shards: Arc<Shards>,
        net: Option<NetHandle>,
        options: HealthOptions,
        clocks: Arc<super::clocks::Clocks>,
    ) -> (Self, HealthHandle) {
        let fleet = watch::Sender::default();
        let latest = watch::Sender::default();
        let last_seen = watch::Sender::default();
        let salvage = Arc::new(SalvageIndex::open(shards.home()));
        let mut task = Self {
            shards,
            net,
            options,
            monitor: Monitor::default(),
            generations: GenerationCheck::default(),
            started: crate::clock::now(),
            latest,
            fleet: fleet.subscribe(),
            clocks,
            application: watch::Sender::default(),
            salvage: Arc::clone(&salvage),
            salvage_scan: None,
            last_seen: last_seen.subscribe(),
        };
        task.update().await;
        let latest = task.latest.subscribe();
        let application = task.application.clone();
        (
            task,
            HealthHandle {
                latest,
                fleet,
                application,
                salvage,
                last_seen,
            },
        )
    }

    pub(crate) async fn run(mut self) {
        loop {
            let sessions = self
                .latest
                .borrow()
                .health
                .peers
                .iter()
                .map(|peer| peer.databases)
                .sum();
            let interval = sample_interval(sessions);
            if self.clocks.own.has_fleet() || !self.monitor.is_settled(&self.latest.borrow().health)
            {
                crate::idle::stay_active(interval);
            }
            crate::idle::pause(interval).await;
            self.update().await;
        }
    }

    /// While a file is pending, this also scans in the background, since a user may delete the file instead of dismissing it.
    fn observe_salvage(&mut self, sample: &mut Sample) {
        let is_pending = self.salvage.observe(&mut sample.findings);
        if is_pending
            && self
                .salvage_scan
                .as_ref()
                .is_none_or(JoinHandle::is_finished)
        {
            let salvage = Arc::clone(&self.salvage);
            let scan = crate::task::spawn_blocking(move || salvage.scan());
            self.salvage_scan = Some(crate::task::spawn(scan));
        }
    }

    fn apply_subscriptions(&mut self, sample: &mut Sample, policy: &Policy) {
        let now_ms = crate::clock::wall_ms();
        let age = |(peer, at): (&PeerId, &u64)| {
            (*peer, Duration::from_millis(now_ms.saturating_sub(*at)))
        };
        let last_seen = self.last_seen.borrow().iter().map(age).collect();
        self.monitor
            .apply_subscriptions(sample, policy, &last_seen, self.started.elapsed());
    }

    async fn update(&mut self) {
        let fleet = self.fleet.borrow().clone();
        let is_standalone = fleet.is_none();
        let expects_peers = !is_standalone || self.options.mdns;
        let FleetSample { findings, members } = fleet.unwrap_or_default();
        let mut sample = Sample {
            findings,
            members,
            ..Sample::default()
        };
        for (reason, message) in self.application.borrow().iter() {
            sample.findings.add_node(*reason, message);
        }
        self.observe_salvage(&mut sample);
        self.shards.observe(&self.options.history, &mut sample);
        if let Some(message) = self.clocks.problem() {
            sample.findings.add_node(Reason::ClockSkew, message);
        }
        if self.shards.has_unusable(&sample) {
            let shards = Arc::clone(&self.shards);
            let mut copy = sample.clone();
            let read = crate::task::spawn_blocking(move || {
                shards.observe_unusable(&mut copy);
                copy
            });
            sample = read.await.unwrap_or(sample);
        }
        if let Some(net) = &self.net {
            // Rosters may still name a relay's earlier identity, so only the best relay at each location counts.
            let mut relays = net.relays();
            let mut seen = BTreeSet::new();
            relays.retain(|relay| seen.insert(relay.address.location.clone()) || relay.is_own);
            for relay in relays {
                if let Some(message) = relay.problem() {
                    let subject = Subject::location(&relay.address.location);
                    sample
                        .findings
                        .add(Reason::SeedUnreachable, || (subject, message));
                }
            }
            if let Some(message) = net.upnp_problem() {
                sample.findings.add_node(Reason::SeedUnreachable, message);
            }
            // The gate is paused until the node knows which databases are shared by tickets.
            let has_rules = !net.gate.is_paused();
            let probes = self.monitor.take_probes(self.started.elapsed());
            sample.network = timeout(HEALTH_TIMEOUT, net.observe(probes, is_standalone))
                .await
                .unwrap_or_default();
            match &mut sample.network {
                Some(network) => {
                    network.expects_peers |= expects_peers;
                    if !has_rules {
                        network.former_peers.clear();
                    }
                }
                None => sample.findings.add_node(Reason::NetworkStopped, "the replication task does not respond; check the CPU load, or restart this node"),
            }
            if sample.network.is_some()
                && let Ok(peers) = timeout(HEALTH_TIMEOUT, net.moving_links()).await
            {
                self.monitor.set_moving_links(peers);
            }
            if is_standalone
                && sample.network.is_some()
                && let Ok(steady) = timeout(HEALTH_TIMEOUT, net.steadily_moving_links()).await
            {
                self.monitor.set_streams(net.epochs(), steady);
            }
            if is_standalone
                && sample.network.is_some()
                && let Ok(offers) = timeout(HEALTH_TIMEOUT, net.unmatched_offers()).await
                && !offers.is_empty()
            {
                let open = self.shards.open_generations();
                self.generations
                    .update(&open, &offers, &mut sample.findings);
            }
            if let Some(peer) = net.gate.twin_witness.recent() {
                let message = format!(
                    "peer {peer} sees another process with this node's identity; stop the copy and run `kvdb init --new-identity` on its data directory"
                );
                sample.findings.add_node(Reason::DuplicateIdentity, message);
            }
            let policy = net.gate.policy();
            self.apply_subscriptions(&mut sample, &policy);
        }
        let health = self.monitor.update(sample, self.started.elapsed());
        self.latest.send_replace(Report {
            health,
            taken_at: Some(crate::clock::now()),
        });
    }
}
