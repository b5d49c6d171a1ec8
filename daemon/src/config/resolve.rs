//! Validates [`Settings`] and converts them to the options of the node and its HTTP API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hoarder::MemberName;
use hoarder::internal::ZoneSetting;
use hoarder::join::{Bootstrap, Seed};
use kvdb::limits::MAX_SHARDS;
use kvdb::{
    DatabaseName, DiscoveryOptions, Durability, HistoryOptions, NetworkKey, NetworkOptions,
    NodeOptions, StoreOptions,
};
use kvdb_platform::fs::{PUBLIC_FILE_ADVICE, is_public};
use tracing_subscriber::EnvFilter;

use super::bootstrap::{self, Mode};
use super::faults::{ConfigError, Faults};
use super::schema::{History, Http, P2p, Settings, Store};
use super::setting::{RawToken, Setting};
use super::validated::{
    Config, DaemonConfig, DatabaseDefaults, FleetConfig, HttpConfig, MovablePorts, Scope, Token,
};
use super::{dial, fleet, log};
use crate::limits::MIN_TOKEN_BYTES;
use crate::service::write::{fleet_durability, parse_durability};

/// Replaces a secret in an error.
pub(super) const HIDDEN: &str = "(hidden)";
const WANTED_ORIGIN: &str = "must be an origin such as https://app.example.com";

impl Settings {
    /// Applies defaults and validates the result.
    ///
    /// # Errors
    /// Lists every invalid setting with its key, value and valid range.
    pub fn resolve(&self) -> Result<DaemonConfig, ConfigError> {
        self.resolve_as(Mode::Run)
    }

    pub(crate) fn listening_on(address: &str) -> Self {
        let mut settings = Self::default();
        settings.http.listen.given = Some(address.to_owned());
        settings
    }

    /// Resolves the settings of the HTTP API for a node that is already open. Its directory alone decides whether it has a fleet.
    pub(crate) fn resolve_embedded(self, directory: &Path) -> Result<DaemonConfig, ConfigError> {
        let mut settings = Self {
            http: self.http,
            ..Self::default()
        };
        settings.store.quotas_mib = self.store.quotas_mib;
        settings.node.data_dir.given = Some(directory.to_owned());
        let mut faults = Faults::default();
        if let Some(private) = settings.http.private.given {
            let problem =
                "applies only to the kvdb program; an embedded node needs http.tokens instead";
            faults.add(&settings.http.private, private, problem);
        }
        faults.finish()?;
        settings.resolve()
    }

    pub(crate) fn resolve_as(&self, mode: Mode) -> Result<DaemonConfig, ConfigError> {
        let mut faults = Faults::default();
        let node = &self.node;
        let data_dir = node.data_dir.get();
        if data_dir.as_os_str().is_empty() {
            let problem = "not set: give --data-dir, KVDB_DATA_DIR, or data_dir in the file";
            faults.add(&node.data_dir, "\"\"", problem);
        }
        let mut databases: BTreeSet<_> = faults.parse_all(&node.databases, "not a database name");
        let redis = super::redis::resolve(self, &mut faults);
        if self.redis.databases.given.is_some() {
            databases.extend(redis.iter().flat_map(|it| it.databases.clone()));
        }
        let (durability, barrier) = durability(&node.durability, &mut faults);
        let (log, warning) = log::normalize(&node.log.get());
        if let Err(error) = EnvFilter::try_new(&log) {
            let problem = format!("not a log filter ({error})");
            faults.add(&node.log, format!("{:?}", node.log.get()), problem);
        }
        let log_format = node.log_format.get().parse().unwrap_or_else(|_| {
            let given = format!("{:?}", node.log_format.get());
            faults.add(&node.log_format, given, "must be \"text\" or \"json\"");
            log::LogFormat::Text
        });
        let http = http(&self.http, &mut faults);
        let mut warnings = Vec::from_iter(warning);
        warnings.extend(self.exposed_secrets());
        warnings.extend(self.ineffective());
        let (bootstrap, fleet) = self.membership(mode, &mut faults, &mut warnings);
        let mut node = NodeOptions {
            durability,
            network: network(&self.p2p, mode, fleet.as_ref(), &mut faults),
            store: store(&self.store, &mut faults),
            directories: directories(&self.store.directories, &data_dir, &mut faults),
            history: history(&self.history, &mut faults),
            expiry_grace: Duration::from_secs(faults.number(&node.expiry_grace_seconds)),
            ..NodeOptions::new(data_dir)
        };
        // Seeds also lead a restarted member to its fleet after all addresses have changed.
        if let Some(network) = &mut node.network {
            let seeds = self
                .fleet
                .seeds
                .get()
                .into_iter()
                .flat_map(|text| text.parse());
            network.bootstrap.extend(seeds.map(|Seed(address)| address));
        }
        let variable = |name: &str| std::env::var(name).ok();
        let replica = bootstrap::is_replica(bootstrap.as_ref(), &node.data_dir);
        let inherited = dial::InheritedProxy::of(mode, replica);
        let config = DaemonConfig {
            dial: dial::resolve(&self.p2p, inherited, variable, &mut faults, &mut warnings),
            send_interval: Duration::from_secs(faults.number(&self.p2p.send_interval_seconds)),
            tls: super::tls::resolve(&self.http, &mut faults, &mut warnings),
            allowed_origins: faults.parse_all(&self.http.allowed_origins, WANTED_ORIGIN),
            require_tokens: self.http.require_tokens.get(),
            private: self.http.private.given,
            movable_ports: MovablePorts {
                http: mode == Mode::Peer && self.http.listen.given.is_none(),
                p2p: mode == Mode::Peer && self.p2p.listen.given.is_none(),
            },
            trust_tokens_offline: self.http.trust_tokens_offline.get(),
            trash: self.store.trash.given,
            durability: barrier,
            redis,
            base: Config {
                node,
                databases: databases.into_iter().collect(),
                log,
                http,
                fleet,
            },
            discovery: discovery(&self.p2p, &mut faults),
            warnings,
            log_format,
            quotas: quotas(&self.store.quotas_mib, &mut faults),
            database_labels: faults.count(&self.http.metrics_databases),
            bootstrap,
            mode,
            member_name: name(&self.fleet.name, &mut faults),
            replace_by_name: self.fleet.replace_by_name.get(),
            zone: match &self.fleet.zone.given {
                None => ZoneSetting::Keep,
                Some(zone) if zone.is_empty() => ZoneSetting::Remove,
                Some(zone) => faults
                    .parse(&self.fleet.zone, zone, "not a zone")
                    .map_or(ZoneSetting::Keep, ZoneSetting::Set),
            },
            database_defaults: match self.fleet.holders.given {
                Some(_) => DatabaseDefaults::Configured,
                None => DatabaseDefaults::Automatic,
            },
        };
        faults.finish().map(|()| config)
    }

    fn membership(
        &self,
        mode: Mode,
        faults: &mut Faults,
        warnings: &mut Vec<String>,
    ) -> (Option<Bootstrap>, Option<FleetConfig>) {
        if mode == Mode::Peer {
            bootstrap::check_peer(self, faults);
            return (None, None);
        }
        let bootstrap = bootstrap::resolve(self, mode, faults, warnings);
        let fleet = fleet::resolve(self, bootstrap.is_some(), faults);
        if self.fleet.holders.given.is_some() && !self.fleet.single.get() {
            warnings.push("with fleet.holders, a new database needs all its holders and tolerates no failure; remove the setting to get 3 holders and require(2)".to_owned());
        }
        (bootstrap, fleet)
    }

    /// Warnings about settings of a part that is off.
    fn ineffective(&self) -> Vec<String> {
        let p2p = &self.p2p;
        let redis = &self.redis;
        let mut warnings = Vec::new();
        let mut check = |is_set: bool, key: &str, needed: &str| {
            if is_set {
                warnings.push(format!("{key} has no effect without {needed}"));
            }
        };
        if !p2p.enabled.get() {
            let needed = "p2p.enabled = true";
            check(
                p2p.relay_address.given.is_some(),
                "p2p.relay_address",
                needed,
            );
            check(p2p.upnp.get(), "p2p.upnp", needed);
        }
        if redis.listen.given.is_none() {
            let needed = "redis.listen";
            let is_changed = redis.databases.get() != ["default"];
            check(is_changed, "redis.databases", needed);
            check(
                redis.local_conditions.get(),
                "redis.local_conditions",
                needed,
            );
        }
        warnings
    }

    /// Warnings about files with secrets that every local user can read.
    fn exposed_secrets(&self) -> Vec<String> {
        let identity = self.node.data_dir.get().join("identity.key");
        let files = [
            &self.http.tls_key,
            &self.p2p.network_key_file,
            &self.fleet.join_file,
            &self.fleet.secret_file,
        ];
        let paths = files
            .into_iter()
            .filter_map(|file| file.given.as_ref())
            .chain([&identity]);
        let exposed = paths.filter(|path| is_public(path));
        exposed
            .map(|path| {
                format!(
                    "other users can read the secret in {}; {PUBLIC_FILE_ADVICE}",
                    path.display()
                )
            })
            .collect()
    }
}

fn name(setting: &Setting<String>, faults: &mut Faults) -> Option<MemberName> {
    let text = setting.given.as_ref()?;
    let reject = |problem| faults.add(setting, format!("{text:?}"), problem);
    MemberName::parse_with_advice(text).map_err(reject).ok()
}

/// The durability on the local disk, and the barrier after it.
fn durability(
    setting: &Setting<String>,
    faults: &mut Faults,
) -> (Durability, Option<hoarder::Durability>) {
    use kvdb_client::Durability::{Buffered, Local, Sync};
    match parse_durability(&setting.get()) {
        Ok(Sync) => {}
        Ok(Buffered) => return (Durability::Buffered, None),
        Ok(Local) | Err(_) => {
            let problem = format!(
                "must be \"sync\" or \"buffered\", or \"require(k)\" or \"prefer(k)\" with k from 1 to {}",
                hoarder::limits::MAX_HOLDERS
            );
            faults.add(setting, format!("{:?}", setting.get()), problem);
        }
        Ok(barrier) => return (Durability::Sync, Some(fleet_durability(barrier))),
    }
    (Durability::Sync, None)
}

fn http(http: &Http, faults: &mut Faults) -> HttpConfig {
    let wanted = "must be an IP address and a port, such as 127.0.0.1:7070";
    let listen = faults.parse(&http.listen, &http.listen.get(), wanted);
    let listen = listen.unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], 0)));
    let mut tokens: Vec<Token> = Vec::new();
    // Scopes are hidden too, in case they were swapped with the secret.
    let mut reject = |problem: &str| faults.add(&http.tokens, HIDDEN, problem);
    for RawToken {
        token: secret,
        scopes: words,
    } in http.tokens.get()
    {
        if secret.len() < MIN_TOKEN_BYTES || !secret.bytes().all(|byte| byte.is_ascii_graphic()) {
            reject(&format!(
                "a token must have at least {MIN_TOKEN_BYTES} bytes, all visible ASCII; this one has {}",
                secret.len()
            ));
        }
        if tokens.iter().any(|other| other.secret == secret) {
            reject("the same token is given twice");
        }
        let mut scopes = BTreeSet::new();
        for word in &words {
            match word.parse::<Scope>() {
                Ok(scope) => _ = scopes.insert(scope),
                Err(_) => reject("a scope must be read, write or admin"),
            }
        }
        if words.is_empty() {
            reject("a token needs at least one scope: read, write or admin");
        }
        tokens.push(Token { secret, scopes });
    }
    check_exposure(http, &http.listen, listen, faults);
    HttpConfig { listen, tokens }
}

/// Only local clients may use a front end without tokens.
pub(super) fn check_exposure(
    http: &Http,
    setting: &Setting<String>,
    listen: SocketAddr,
    faults: &mut Faults,
) {
    if http.tokens.get().is_empty() && !http.require_tokens.get() && !listen.ip().is_loopback() {
        let problem = "an address other than loopback needs http.tokens, or http.require_tokens for stored tokens";
        faults.add(setting, listen, problem);
    }
}

fn network(
    p2p: &P2p,
    mode: Mode,
    fleet: Option<&FleetConfig>,
    faults: &mut Faults,
) -> Option<NetworkOptions> {
    let multiaddr = |ip| format!("must be a multiaddr such as /ip4/{ip}/tcp/7071");
    let restricted = p2p.allow.given.is_some();
    let mut network = NetworkOptions {
        network_key: network_key(p2p, faults),
        listen: faults.parse_all(&p2p.listen, &multiaddr("0.0.0.0")),
        bootstrap: faults.parse_all(&p2p.bootstrap, &multiaddr("10.0.0.2")),
        allow: restricted.then(|| faults.parse_all(&p2p.allow, "must be a peer id")),
        mdns: p2p.mdns.get(),
        rebroadcast_interval: Duration::from_secs(faults.number(&p2p.rebroadcast_seconds)),
    };
    if mode == Mode::Peer && network.network_key.is_none() {
        network.mdns = p2p.mdns.given.unwrap_or(p2p.discovery.get());
    }
    if mode == Mode::Peer && p2p.listen.given.is_none() && kvdb::internal::has_ipv6() {
        let any = std::net::Ipv6Addr::UNSPECIFIED;
        let ipv6: Vec<_> = network
            .listen
            .iter()
            .filter_map(|address| address.replace(0, |_| Some(any.into())))
            .collect();
        network.listen.extend(ipv6);
    }
    if let Some(fleet) = fleet {
        if !p2p.enabled.get() {
            faults.add(&p2p.enabled, false, "must be true in a fleet");
        }
        // Any admitted peer can write the fleet's registry, so the default admits only members.
        let members = &fleet.options.members;
        let allow = network
            .allow
            .get_or_insert_with(|| members.iter().copied().collect());
        for peer in members.iter().filter(|peer| !allow.contains(*peer)) {
            let problem = "this peer is in fleet.members; add it to p2p.allow";
            faults.add(&p2p.allow, peer, problem);
        }
    }
    p2p.enabled.get().then_some(network)
}

fn discovery(p2p: &P2p, faults: &mut Faults) -> DiscoveryOptions {
    let mut options = DiscoveryOptions::default();
    options.enabled = p2p.discovery.get();
    options.relay = p2p.relay.get();
    options.upnp = p2p.upnp.get();
    options.is_mdns_implied = p2p.mdns.given.is_none();
    if let Some(text) = &p2p.relay_address.given {
        match text.parse::<kvdb::internal::RelayAddress>() {
            Ok(relay) => options.relay_address = Some(relay.with_secret()),
            Err(problem) => faults.add(&p2p.relay_address, HIDDEN, problem),
        }
    }
    let wanted = "must be a multiaddr such as /dns4/kv1.example.com/tcp/7071";
    options.advertise = faults.parse_all(&p2p.advertise, wanted);
    options
}

fn network_key(p2p: &P2p, faults: &mut Faults) -> Option<NetworkKey> {
    let parse = |text: &str| NetworkKey::from_key_file(text).map_err(|error| error.to_string());
    let Some(file) = &p2p.network_key_file.given else {
        let key = parse(p2p.network_key.given.as_ref()?);
        return key
            .map_err(|problem| faults.add(&p2p.network_key, HIDDEN, problem))
            .ok();
    };
    let key = if p2p.network_key.given.is_some() {
        Err("conflicts with p2p.network_key; set only one".to_owned())
    } else {
        std::fs::read_to_string(file)
            .map_err(|error| format!("cannot be read ({error})"))
            .and_then(|text| parse(&text))
    };
    key.map_err(|problem| faults.add(&p2p.network_key_file, file.display(), problem))
        .ok()
}

fn store(store: &Store, faults: &mut Faults) -> StoreOptions {
    StoreOptions {
        block_cache_bytes: faults.count(&store.block_cache_mib).saturating_mul(1 << 20),
        write_buffer_bytes: faults
            .count(&store.write_buffer_mib)
            .saturating_mul(1 << 20),
        max_wal_bytes: faults.number(&store.max_wal_mib) << 20,
        accept_loss: store.accept_loss.given,
        ..StoreOptions::default()
    }
}

fn quotas(setting: &Setting<Vec<String>>, faults: &mut Faults) -> BTreeMap<DatabaseName, usize> {
    let parse = |text: &str| {
        let (name, mib) = text.split_once('=')?;
        let mib: u32 = mib.trim().parse().ok()?;
        let bytes = usize::try_from(u64::from(mib) << 20).ok()?;
        (mib > 0).then_some((name.trim().parse().ok()?, bytes))
    };
    let mut quotas = BTreeMap::new();
    for text in setting.get() {
        if parse(&text).is_none_or(|(name, bytes)| quotas.insert(name, bytes).is_some()) {
            let problem = "must be DATABASE=MIB, such as shop=512, with a size above 0 and each database once";
            faults.add(setting, format!("{text:?}"), problem);
        }
    }
    quotas
}

fn directories(
    setting: &Setting<Vec<PathBuf>>,
    data_dir: &Path,
    faults: &mut Faults,
) -> Vec<PathBuf> {
    let directories = setting.get();
    if directories.len() >= MAX_SHARDS {
        let problem = format!("at most {} besides data_dir", MAX_SHARDS - 1);
        faults.add(setting, directories.len(), problem);
    }
    let mut taken = BTreeSet::from([data_dir, Path::new("")]);
    for directory in &directories {
        if !taken.insert(directory) {
            let problem = "must be non-empty, unique and different from data_dir";
            faults.add(setting, directory.display(), problem);
        }
    }
    directories
}

fn history(history: &History, faults: &mut Faults) -> HistoryOptions {
    let interval = faults.number(&history.interval_seconds);
    let hard = faults.number(&history.hard_mib);
    HistoryOptions {
        holders: faults.count(&history.holders),
        min_age: Duration::from_secs(faults.number(&history.min_age_seconds)),
        max_bytes: faults
            .optional(&history.max_mib, 0, hard)
            .map(|mib| mib << 20),
        hard_bytes: hard << 20,
        interval: (interval > 0).then(|| Duration::from_secs(interval)),
    }
}
