//! The storage side of an edge replica: its unsent writes, and the rebase of `docs/design/edge.md`.

#![expect(
    clippy::missing_errors_doc,
    reason = "internal calls that fail with their store or files"
)]

mod excluded;
mod guard;
mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crdt::snapshot::Purpose;
use crdt::{Block, Dot, Env, SnapshotWrite, Source, VersionVector, View as _};
use kvdb_proto::internal::{
    Header, HeldDeletes, ImagePlan, Rebase, RebaseError, Scope, obstacles, unsent_writes,
};
use kvdb_proto::limits::REPAIR_COVER_WAIT;
use kvdb_proto::replication::sync::RepairFailure;
use libp2p::PeerId;

use super::database::Database;
use crate::store::RocksView;
use crate::task::spawn_blocking;
use excluded::Cause;
pub use excluded::Excluded;
use records::RecordWriter;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The memory for one pass over the image.
const PASS_BYTES: usize = 32 << 20;
/// The size at which a delivery to the engine ends.
const DELIVERY_BYTES: usize = 1 << 20;

/// The public keys of a site's replicas.
type Site = BTreeSet<[u8; 32]>;

/// An edge replica's copy of a database.
#[derive(Debug, Clone)]
pub struct EdgeCopy {
    database: Database,
    image: PathBuf,
    excluded: Excluded,
}

impl EdgeCopy {
    /// `directory` is the node's first data directory.
    pub fn new(database: &Database, directory: &Path) -> Self {
        Self {
            database: database.clone(),
            image: directory.join("rebase").join(database.id().to_string()),
            excluded: Excluded::of(directory),
        }
    }

    /// Reads a snapshot, even in the middle of a rebase.
    async fn view<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self, &RocksView<'_>) -> Result<T, RebaseError> + Send + 'static,
    ) -> Result<T, RebaseError> {
        let this = self.clone();
        spawn_blocking(move || {
            let (shard, id) = (this.database.shard(), this.database.id());
            shard.read(|store| Ok(read(&this, &store.snapshot(&id)?)))?
        })
        .await?
    }

    /// What each known peer last had on disk.
    pub async fn acknowledged(&self) -> BTreeMap<PeerId, VersionVector> {
        match self.database.node().net() {
            Some(net) => net.holders(self.database.id()).await,
            None => BTreeMap::new(),
        }
    }

    /// The latest blocks of the site's writers that are beyond `sent`; `None` during a rebase, which changes them.
    pub async fn unsent(
        &self,
        sent: &VersionVector,
        site: Site,
    ) -> Result<Option<VersionVector>, RebaseError> {
        let database = self.database.clone();
        let merged = database
            .shared()
            .rebasing
            .read()
            .is_none()
            .then(|| database.merged());
        let beyond = match merged.map(|it| it.beyond(sent)) {
            Some(beyond) if !beyond.is_empty() => beyond,
            other => return Ok(other),
        };
        let find = move || {
            database.shard().read(|store| {
                let mut mark = VersionVector::default();
                for (writer, seq) in beyond.iter() {
                    let author = store.author(&database.id(), &writer)?;
                    if author.is_none_or(|it| site.contains(&it.public_key)) {
                        mark.raise(writer, seq);
                    }
                }
                Ok(Some(mark))
            })
        };
        Ok(spawn_blocking(find).await??)
    }

    /// See [`obstacles`].
    pub async fn obstacles(
        &self,
        fleet: VersionVector,
        scope: Scope,
    ) -> Result<Vec<Dot>, RebaseError> {
        let merged = self.database.merged();
        if fleet.dominates(&merged) {
            return Ok(Vec::new());
        }
        self.view(move |_, view| obstacles(view, &merged, &fleet, &scope))
            .await
    }

    /// Sets the unsent writes aside, because the database has left the grant. They replace an earlier such list.
    pub async fn exclude_unsent(&self, sent: VersionVector, site: Site) -> Result<(), RebaseError> {
        self.database.sync().await?;
        let mark = self
            .unsent(&sent, site)
            .await?
            .ok_or("a rebase is in progress")?;
        self.view(move |this, view| {
            let name = this.database.name();
            this.excluded.readmit(name)?;
            let floors = view.state()?.floors;
            if mark
                .iter()
                .any(|(writer, _)| floors.get(&writer) > sent.get(&writer))
            {
                let commits = mark.iter().map(|(writer, seq)| seq - sent.get(&writer));
                return this.excluded.add_unlisted(name, commits.sum());
            }
            this.excluded.add(name, Cause::Revoked, |report| {
                unsent_writes(view, &mark, &sent, report)
            })
        })
        .await
    }

    /// Rebases the copy onto a holder's. Returns the first block of each writer that was discarded. If there are any,
    /// save them, and then call [`Self::conclude`].
    pub async fn rebase(
        &self,
        holder: PeerId,
        scope: Scope,
        site: Site,
    ) -> Result<Vec<Dot>, RebaseError> {
        let (shared, engine) = (self.database.shared(), &self.database.shard().engine);
        let _exclusive = shared.compacting.lock().await;
        if self.is_interrupted() {
            return self.finish().await;
        }
        // Once the copy is replaced, this failure would keep it unavailable.
        self.view(|this, _| this.read_held()).await?;
        *shared.rebasing.write() = Some(shared.vv());
        let replaced = match engine.freeze(self.database.id(), true).await {
            Ok(()) => self.replace(holder, scope, site).await,
            Err(error) => Err(error.into()),
        };
        let discarded = self.finish().await?;
        replaced.map(|()| discarded)
    }

    async fn replace(&self, holder: PeerId, scope: Scope, site: Site) -> Result<(), RebaseError> {
        let (id, node) = (self.database.id(), self.database.node());
        let net = node.net().ok_or("the node has no network")?;
        self.database.sync().await?;

        // A block that only another holder has must not pass for unsent.
        let mut fleet = VersionVector::default();
        for (peer, durable) in net.durable(id).await {
            if peer != node.peer_id() {
                fleet.merge(&durable);
            }
        }
        let plan = ImagePlan {
            database: id,
            number: self.excluded.next_number(self.database.name())?,
            scope,
            site,
            fleet: fleet.clone(),
        };
        self.view(move |this, view| {
            let mut file = RecordWriter::create(this.image.with_extension("new"))?;
            plan.write(view, &mut |record| file.push(&record))?;
            file.commit(&this.image)
        })
        .await?;
        let covered = tokio::time::timeout(REPAIR_COVER_WAIT, net.until_covered(id, holder, fleet));
        covered
            .await
            .map_err(|_| "the holder is behind the others")?;
        let replaced = net.repair(id, holder, Purpose::ReplaceAndLose).await;
        if replaced
            .as_ref()
            .is_err_and(|it| *it != RepairFailure::Busy)
        {
            self.database
                .shard()
                .engine
                .stage(id, SnapshotWrite::Discard)
                .await?;
        }
        Ok(replaced?)
    }

    /// Whether a rebase has begun and needs [`Self::finish`].
    pub fn is_interrupted(&self) -> bool {
        self.database.is_rebasing() || self.image.exists()
    }

    /// Completes a rebase, without a network. If the copy was not replaced, that changes nothing. Returns as [`Self::rebase`].
    pub async fn finish(&self) -> Result<Vec<Dot>, RebaseError> {
        let (shared, engine) = (self.database.shared(), &self.database.shard().engine);
        engine.freeze(self.database.id(), false).await?;
        let mut discarded = Vec::new();
        if self.image.try_exists()? {
            shared.rebasing.write().get_or_insert_default();
            let old = self.view(|this, _| Ok(this.header()?.merged)).await?;
            *shared.rebasing.write() = Some(old.clone());
            // After a restart, the engine installs a snapshot that is completely staged.
            while self
                .view(|_, view| Ok(view.staged()?.is_some_and(|it| it.is_complete())))
                .await?
            {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            self.reissue().await?;
            let merged = shared.vv();
            let first = |(replica, _)| Dot {
                replica,
                seq: merged.get(&replica) + 1,
            };
            discarded.extend(old.beyond(&merged).iter().map(first));
        }
        if discarded.is_empty() {
            self.conclude().await?;
        }
        Ok(discarded)
    }

    /// Deletes the image, and lets calls in again.
    pub async fn conclude(&self) -> Result<(), RebaseError> {
        let image = self.image.clone();
        if image.try_exists()? {
            spawn_blocking(move || records::remove(&image)).await??;
        }
        *self.database.shared().rebasing.write() = None;
        Ok(())
    }

    fn header(&self) -> Result<Header, RebaseError> {
        Header::read(records::read(&self.image)?)
    }

    fn with_env<T>(&self, call: impl FnOnce(&mut Env<'_>) -> T) -> T {
        call(&mut Env {
            now: self.database.now(),
            signer: self.database.node().signer().as_ref(),
            random: &mut rand::random::<u64>,
        })
    }

    async fn reissue(&self) -> Result<(), RebaseError> {
        loop {
            let pass = self.view(|this, view| {
                let rebase = || Rebase::new(records::read(&this.image)?, view);
                let blocks = this.with_env(|env| rebase()?.next_blocks(PASS_BYTES, env))?;
                if blocks.is_empty() {
                    let cause = Cause::Rebase(this.header()?.number);
                    this.excluded
                        .add(this.database.name(), cause, |it| rebase()?.excluded(it))?;
                    let mut held = this.read_held()?;
                    held.add(rebase()?.discarded()?);
                    this.save_held(&held)?;
                }
                Ok(blocks)
            });
            let blocks = pass.await?;
            if blocks.is_empty() {
                return Ok(self.database.sync().await?);
            }
            self.deliver(blocks).await?;
        }
    }

    async fn deliver(&self, blocks: Vec<Block>) -> Result<(), RebaseError> {
        let mut blocks = blocks.into_iter().peekable();
        while blocks.peek().is_some() {
            let (mut delivery, mut bytes) = (Vec::new(), 0);
            while let Some(block) = blocks.next_if(|_| bytes < DELIVERY_BYTES) {
                bytes += block.bytes().len();
                delivery.push(block);
            }
            self.database.deliver(delivery, Source::SEALED_HERE).await?;
        }
        Ok(())
    }

    /// Whether a rebase may have left [`HeldDeletes`].
    pub fn holds_deletes(&self) -> bool {
        self.image.with_extension("held").exists()
    }

    fn read_held(&self) -> Result<HeldDeletes, RebaseError> {
        let path = self.image.with_extension("held");
        if !path.try_exists()? {
            return Ok(HeldDeletes::default());
        }
        HeldDeletes::read(records::read(&path)?).map_err(|error| {
            format!("{error}; delete the file to continue, though values that this replica has deleted may then return").into()
        })
    }

    fn save_held(&self, held: &HeldDeletes) -> Result<(), RebaseError> {
        let mut file = RecordWriter::create(self.image.with_extension("new"))?;
        held.records().try_for_each(|it| file.push(&it))?;
        file.commit(&self.image.with_extension("held"))
    }

    /// Applies or exports the [`HeldDeletes`] whose values have arrived. `cached` is the last result, unless a rebase has run since.
    pub async fn release_deletes(
        &self,
        cached: Option<HeldDeletes>,
    ) -> Result<HeldDeletes, RebaseError> {
        if cached.as_ref().is_some_and(HeldDeletes::is_empty) {
            return Ok(HeldDeletes::default());
        }
        let search = self.view(move |this, view| {
            let mut held = cached.map_or_else(|| this.read_held(), Ok)?;
            let (id, name, scope) = (
                this.database.id(),
                this.database.name(),
                this.database.scope(),
            );
            let (blocks, excluded) =
                this.with_env(|env| held.search(id, scope.as_ref(), view, env))?;
            if !excluded.is_empty() {
                let cause = Cause::Rebase(this.excluded.next_number(name)?);
                this.excluded.add(name, cause, |report| {
                    excluded.into_iter().try_for_each(report)
                })?;
                this.save_held(&held)?;
            }
            Ok((held, blocks))
        });
        let (held, blocks) = search.await?;
        self.deliver(blocks).await?;
        Ok(held)
    }
}
