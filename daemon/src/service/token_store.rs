//! Persists tokens and loads them into the keyring.
//!
//! A fleet keeps tokens in its registry. A standalone node uses local records, because any peer can write its databases.
//! A token's record is named by the hash of its secret and written once, so no concurrent write can undo its removal.
//! Any record closes the API, and every removal leaves one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hex::FromHex as _;
use hoarder::Fleet;
use hoarder::limits::REGISTRY_LEASE;
use kvdb::internal::Disks;
use kvdb::{Node, ReadError};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::credential::{Credential, Digest, Source};
use super::errors::blocking;
use super::errors::in_registry;
use super::keyring::Keyring;
use super::private;
use crate::config::Token;
use crate::limits::{MAX_TOKEN_LOOKUPS, REVOCATION_GRACE, TOKEN_SYNC_TIMEOUT};
use crate::problem::{Code, Problem};

/// Starts the names of this module's records.
const RECORD_PREFIX: &str = "token-";
/// An empty record that keeps the API closed.
const REQUIRED: &str = "token-required";

type Records = Arc<BTreeMap<String, Bytes>>;

/// How a check for revocations has ended.
#[derive(Clone, Copy)]
enum Check {
    /// The registry sync that began at this time has succeeded.
    Passed(Instant),
    /// The member had no quorum. The stores had this write count when it began to wait.
    TimedOut(Option<u64>),
}

pub(crate) struct TokenStore {
    pub(crate) keyring: Keyring,
    /// Held from the checks of a change until its write.
    pub(super) changing: tokio::sync::Mutex<()>,
    node: Node,
    fleet: Option<Fleet>,
    /// The records behind the keyring. Locked while loading, so that an older state never replaces a newer one.
    records: Mutex<BTreeMap<Source, Records>>,
    loaded: AtomicBool,
    /// The registry has been synced since the start.
    synced: AtomicBool,
    lookups: Semaphore,
    /// The latest check for revocations on behalf of a read.
    checked: Mutex<Option<Check>>,
    /// Stored tokens stay valid while the member cannot check for revocations.
    trusts_offline: AtomicBool,
    requirement_saved: Once,
}

impl TokenStore {
    /// Returns with all tokens on this node's disk loaded.
    pub(super) fn open(node: Node, fleet: Option<Fleet>, configured: &[Token]) -> Arc<Self> {
        let store = Arc::new(Self {
            keyring: Keyring::new(configured),
            changing: tokio::sync::Mutex::default(),
            loaded: fleet.is_none().into(),
            synced: fleet.is_none().into(),
            node,
            fleet,
            records: Mutex::default(),
            lookups: Semaphore::new(MAX_TOKEN_LOOKUPS),
            checked: Mutex::default(),
            trusts_offline: AtomicBool::new(false),
            requirement_saved: Once::new(),
        });
        if let Err(error) = store.load_node() {
            tracing::error!(%error, "cannot read this node's stored tokens; use one from http.tokens");
        }
        if let Some(fleet) = &store.fleet {
            let mut changes = fleet.access_records();
            let weak = Arc::downgrade(&store);
            store.load_fleet();
            kvdb::task::spawn(async move {
                while changes.changed().await.is_ok()
                    && let Some(store) = weak.upgrade()
                {
                    store.load_fleet();
                    store.save_requirement().await;
                }
            });
        }
        store.save_requirement_blocking();
        store
    }

    /// Where new tokens go.
    pub(super) fn source(&self) -> Source {
        self.fleet.as_ref().map_or(Source::Node, |_| Source::Fleet)
    }

    /// Whether no token was ever stored there.
    pub(super) fn is_unused(&self) -> bool {
        !self
            .records
            .lock()
            .get(&self.source())
            .is_some_and(requires_tokens)
    }

    /// False while a new member cannot know whether its fleet has tokens.
    pub(super) fn is_loaded(&self) -> bool {
        self.loaded.load(Ordering::Acquire)
    }

    pub(super) async fn wait_until_loaded(&self, timeout: Duration) -> Result<(), Problem> {
        if let Some(mut records) = self.fleet.as_ref().map(Fleet::access_records) {
            drop(tokio::time::timeout(timeout, records.wait_for(|view| view.loaded)).await);
            self.load_fleet();
        }
        let detail = "this node is not in sync with the fleet's registry yet; start the other members, or use one of them";
        self.is_loaded()
            .then_some(())
            .ok_or_else(|| Problem::new(Code::NotReady, detail))
    }

    /// Loads every change that the fleet has confirmed.
    pub(super) async fn sync(&self) -> Result<(), Problem> {
        let Some(fleet) = &self.fleet else {
            return Ok(());
        };
        in_registry(fleet, self.sync_within(TOKEN_SYNC_TIMEOUT).await).await
    }

    async fn sync_within(&self, timeout: Duration) -> Result<(), hoarder::FleetError> {
        if let Some(fleet) = &self.fleet {
            let synced = fleet.sync_access_records(timeout).await;
            self.load_fleet();
            synced?;
            self.synced.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Whether the keyring is known to have the changes that were confirmed before this member started.
    pub(super) fn is_synced(&self) -> bool {
        self.synced.load(Ordering::Acquire)
    }

    /// Waits until the keyring has those changes.
    pub(super) async fn first_sync(&self, timeout: Duration) -> Result<(), Problem> {
        let Some(fleet) = &self.fleet else {
            return Ok(());
        };
        let done = fleet.look(|fleet, _| fleet.has_synced_registry());
        if tokio::time::timeout(timeout, done).await != Ok(Ok(true)) {
            return Ok(self.sync_within(timeout).await?);
        }
        self.load_fleet();
        self.synced.store(true, Ordering::Release);
        Ok(())
    }

    pub(crate) fn set_trusts_offline(&self, trusts: bool) {
        self.trusts_offline.store(trusts, Ordering::Relaxed);
    }

    pub(super) fn trusts_offline(&self) -> bool {
        self.trusts_offline.load(Ordering::Relaxed)
    }

    /// Whether the keyring may be older than the data that was just read, here or at another member.
    pub(super) fn lags_behind_data(&self, is_local: bool) -> bool {
        match *self.checked.lock() {
            Some(Check::Passed(began)) => began.elapsed() > REGISTRY_LEASE,
            Some(Check::TimedOut(Some(writes))) if is_local => {
                Disks(&self.node).write_count() != Some(writes)
            }
            _ => true,
        }
    }

    /// Loads the revocations that preceded the data in the stores. Without a quorum, it gives the registry time to arrive from the
    /// members that have sent that data.
    pub(super) async fn catch_up_with_data(&self) {
        let began = Instant::now();
        let writes = Disks(&self.node).write_count();
        let check = if self.sync_within(REVOCATION_GRACE).await.is_ok() {
            Check::Passed(began)
        } else {
            tokio::time::sleep_until((began + REVOCATION_GRACE).into()).await;
            self.load_fleet();
            Check::TimedOut(writes)
        };
        *self.checked.lock() = Some(check);
    }

    /// As [`Self::sync`], for an unauthenticated client. Fails if too many are waiting.
    pub(super) async fn sync_for_lookup(&self) -> Result<(), Problem> {
        match self.lookups.try_acquire() {
            // The cause would name the members.
            Ok(_slot) => Ok(self.sync_within(TOKEN_SYNC_TIMEOUT).await?),
            Err(_) => Err(Problem::new(
                Code::NotReady,
                "too many unknown tokens are being checked with the fleet; retry shortly",
            )),
        }
    }

    /// Atomically removes tokens and optionally adds one. The keyring has the change on return.
    pub(super) async fn change(
        self: &Arc<Self>,
        source: Source,
        added: Option<(Digest, &Credential)>,
        removed: &[Digest],
    ) -> Result<(), Problem> {
        let removed: Vec<String> = removed.iter().map(record_name).collect();
        let (name, value) = match added {
            Some((digest, token)) => (record_name(&digest), token.encode()?),
            None => (REQUIRED.to_owned(), Vec::new()),
        };
        if let (Source::Fleet, Some(fleet)) = (source, &self.fleet) {
            let written = fleet.put_access_record(name, value.into(), removed).await;
            self.load_fleet();
            self.save_requirement().await;
            return in_registry(fleet, written).await;
        }
        let store = Arc::clone(self);
        blocking(move || {
            let written = store.node.put_local_record(&name, &value, &removed);
            let loaded = written.and_then(|()| store.load_node());
            store.save_requirement_blocking();
            loaded.map_err(|error| {
                let detail = format!(
                    "cannot store the change ({error}); check `kvdb status`, then repeat it"
                );
                Problem::new(Code::CommitFailed, detail).maybe_written()
            })
        })
        .await
    }

    async fn save_requirement(self: &Arc<Self>) {
        let store = Arc::clone(self);
        // Fails only while the runtime shuts down, and the next start repeats it.
        drop(kvdb::task::spawn_blocking(move || store.save_requirement_blocking()).await);
    }

    /// Keeps a closed API closed if the node later starts without its fleet or its first data directory.
    fn save_requirement_blocking(&self) {
        if !self.records.lock().values().any(requires_tokens) {
            return;
        }
        self.requirement_saved.call_once(|| {
            if let Err(error) = self.node.set_local_flag(REQUIRED) {
                tracing::warn!(%error, "cannot record in every data directory that tokens are required");
            }
        });
    }

    fn load_node(&self) -> Result<(), ReadError> {
        let mut known = self.records.lock();
        let records = self.node.local_records();
        // Also without the daemon, which makes a private node's token valid, that node stays closed.
        if !records
            .as_ref()
            .is_ok_and(|it| !it.contains_key(private::RECORD))
        {
            self.keyring.require_tokens();
        }
        self.load(
            &mut known,
            Source::Node,
            records.clone().unwrap_or_default().into(),
        );
        records.map(drop)
    }

    pub(super) fn load_fleet(&self) {
        let Some(fleet) = &self.fleet else { return };
        let mut known = self.records.lock();
        let view = fleet.access_records().borrow().clone();
        self.load(&mut known, Source::Fleet, view.records);
        self.loaded.store(view.loaded, Ordering::Release);
    }

    fn load(&self, known: &mut BTreeMap<Source, Records>, source: Source, records: Records) {
        if known.get(&source) == Some(&records) {
            return;
        }
        let tokens = records.iter().filter_map(|(name, value)| {
            let digest = Digest::from_hex(name.strip_prefix(RECORD_PREFIX)?).ok()?;
            let token = Credential::decode(source, value);
            if token.is_none() {
                tracing::warn!(
                    record = name,
                    "ignoring a token that is corrupt or from a later release"
                );
            }
            Some((digest, token?))
        });
        self.keyring.replace(source, tokens.collect());
        if requires_tokens(&records) {
            self.keyring.require_tokens();
        }
        known.insert(source, records);
    }
}

fn record_name(digest: &Digest) -> String {
    format!("{RECORD_PREFIX}{}", hex::encode(digest))
}

fn requires_tokens(records: &Records) -> bool {
    records.keys().any(|name| name.starts_with(RECORD_PREFIX))
}
