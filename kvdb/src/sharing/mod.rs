//! Sharing: drives the state machines of `kvdb_sharing` on a node. Applications reach it as `hoarder::group`.

mod authors;
mod departure;
mod driver;
mod last_seen;
mod messages;
mod moving;
mod redeem;
mod remaining;
mod salvage;
mod state;
mod status;
mod ticker;

use std::sync::Arc;
use std::time::Duration;

use crate::{DatabaseId, DatabaseInfo, DatabaseName, Multiaddr, Node, PeerId};
use kvdb_proto::internal::admission::{InvitationId, InvitationSecret};
use kvdb_sharing::{
    Charter, ClashResolution, ExtraBlocks, Founding, Group, Host, NameClash, OBSTACLE_GRACE,
};
use kvdb_sharing::{
    GroupError, IssuedTicket, Obstacle, PEER_TIMEOUT, Right, SubscriptionState, Ticket, TicketTerms,
};
use tokio::time::{sleep, timeout};

use crate::api::groups::Sharing;
use crate::clock::{now, wall_ms};
use driver::Driver;
use kvdb_proto::internal::admission::MemberName;
use moving::DeadValues;
pub use remaining::RemainingAccess;
pub use salvage::{NewSalvage, SalvageFiles};
use state::failed;
pub use state::{restrict_offline, shared_databases};
pub use status::{Link, Recipients, Subscribed, Subscriber, Subscription};

/// The delay before a wait checks its condition again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a change waits until the connected subscribers have received it.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The options of [`Groups::share`].
#[derive(Debug, Clone)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct ShareOptions {
    /// The ticket's bearers may only read.
    pub read_only: bool,
    /// How long the ticket admits nodes, a day by default. Admitted nodes stay subscribed after it expires.
    pub ttl: Duration,
    /// How many nodes the ticket admits, one by default. Each of them may use it again.
    pub uses: u32,
    /// Shares the database even if it syncs with peers that have no ticket. Those peers then stop syncing it.
    pub leave_peers: bool,
    /// Admits this peer at once; an existing subscriber keeps its right. The ticket is then valid only for that peer, never
    /// expires, and contains the list of subscribers, so the peer can use it offline.
    pub peer: Option<PeerId>,
    /// Where this node dials `peer` from now on, without the peer id. With it, an owner behind NAT can admit a public server.
    pub peer_address: Option<Multiaddr>,
    /// Leaves the database's group, and founds a new one from this node's copy. That also works on a reader or a removed node. The
    /// others follow with [`SubscribeOptions::leave_group`]. Each call with this option founds another group.
    pub new_group: bool,
    /// Has no effect, since every new group has an owner.
    #[doc(hidden)]
    pub owned: bool,
}

impl Default for ShareOptions {
    fn default() -> Self {
        Self {
            read_only: false,
            ttl: Duration::from_hours(24),
            uses: 1,
            leave_peers: false,
            peer: None,
            peer_address: None,
            new_group: false,
            owned: false,
        }
    }
}

impl ShareOptions {
    fn terms(&self) -> Result<TicketTerms, GroupError> {
        let is_consistent = match self.peer {
            Some(_) => self.uses == 1,
            None => self.peer_address.is_none(),
        };
        let right = if self.read_only {
            Right::Read
        } else {
            Right::Write
        };
        let terms = TicketTerms {
            right,
            ttl: self.ttl,
            uses: self.uses,
        };
        is_consistent
            .then_some(terms)
            .ok_or(GroupError::PeerOptions)
    }
}

/// The options of [`Groups::subscribe`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct SubscribeOptions {
    /// Merges this node's own database of that name into the group's. Without this option, or with a read-only ticket, such a
    /// database makes the call fail. If the node regains the right to write, this also merges the writes that the group had
    /// refused, instead of moving them to a file in `salvage/`.
    ///
    /// A ticket for the database `default` always needs this option, unless the node already shares that. A reader may set it if its
    /// `default` is empty.
    pub merge: bool,
    /// Moves this node's copy from its present group to the ticket's. If the copy has writes that the new group lacks, the call
    /// fails with [`GroupError::ExtraWrites`] or [`GroupError::UnrelatedGroup`] unless `merge` or `set_aside` is set.
    pub leave_group: bool,
    /// Undoes the writes that the new group lacks, and saves their values in `salvage/`.
    pub set_aside: bool,
}

impl SubscribeOptions {
    fn extra_blocks(&self) -> Result<ExtraBlocks, GroupError> {
        match (self.merge, self.set_aside) {
            (false, false) => Ok(ExtraBlocks::Refuse),
            (true, false) => Ok(ExtraBlocks::Merge),
            (false, true) => Ok(ExtraBlocks::SetAside),
            (true, true) => Err(GroupError::MergeAndSetAside),
        }
    }
}

struct Joined {
    name: DatabaseName,
    /// The node already had the ticket's right.
    is_repeat: bool,
}

fn right_of(ticket: &Ticket) -> Right {
    if ticket.read_only {
        Right::Read
    } else {
        Right::Write
    }
}

/// A standalone peer's subscriptions. Clones share them.
///
/// Pausing, unsubscribing and subscribing by name also work for the databases that sync through a network key or an allow list.
/// Every change is on disk when its call returns, and completes even if the future is dropped.
#[derive(Debug, Clone)]
pub struct Groups(Arc<Driver>);

#[expect(clippy::missing_errors_doc, reason = "`GroupError` gives the causes")]
impl Groups {
    #[doc(hidden, alias = "internal")]
    pub async fn start(
        node: Node,
        name: Option<MemberName>,
        salvage: Arc<dyn SalvageFiles>,
    ) -> Result<Self, String> {
        Driver::start(node, name, salvage).await.map(Self)
    }

    #[doc(hidden, alias = "internal")]
    pub fn close(&self) {
        self.0.close();
    }

    /// Runs changes one at a time. Each runs in its own task, so it completes even if the caller drops the future.
    async fn change<
        T: Send + 'static,
        F: Future<Output = Result<T, GroupError>> + Send + 'static,
    >(
        &self,
        change: impl FnOnce(Self) -> F,
    ) -> Result<T, GroupError> {
        let driver = Arc::clone(&self.0);
        let change = change(self.clone());
        let task = tokio::spawn(async move {
            let _one = driver.changing.lock().await;
            change.await
        });
        task.await.map_err(failed)?
    }

    /// Issues a ticket, and creates the database if necessary. To redeem the ticket, a node must reach this one.
    ///
    /// The first call founds the database's group, with this node as its owner: only it admits, restricts, removes and purges. From
    /// then on, only subscribers get the database.
    pub async fn share(
        &self,
        name: &DatabaseName,
        options: ShareOptions,
    ) -> Result<Ticket, GroupError> {
        let name = name.clone();
        self.change(|this| async move { this.issue(&name, &options).await })
            .await
    }

    async fn issue(
        &self,
        name: &DatabaseName,
        options: &ShareOptions,
    ) -> Result<Ticket, GroupError> {
        let driver = &self.0;
        let node = &self.0.node;
        let terms = options.terms()?;
        let has_copy = self.info(name).await?.is_some();
        if options.new_group && !has_copy {
            return Err(GroupError::NotFound(name.clone()));
        }
        let earlier = driver.group(name).await;
        let group = earlier
            .as_ref()
            .filter(|group| !options.new_group && (group.is_subscribed() || !has_copy));
        let generation = match group {
            Some(group) => group.database().1,
            None => {
                let copy = node.database(name).await.map_err(failed)?;
                let count = copy.known_peers().await.len();
                if count > 0 && !options.leave_peers && earlier.is_none() {
                    let name = name.clone();
                    return Err(GroupError::HasPeers { name, count });
                }
                self.existing(name).await?.generation
            }
        };
        let founding = group.is_none().then(|| Founding {
            id: rand::random(),
            name: name.clone(),
            generation,
            charter: Charter {
                owner: Some(node.peer_id()),
                succeeded_ms: options.new_group.then(wall_ms),
            },
        });
        let addresses = node.dialable_addresses();
        let presence = driver
            .presence(name, DatabaseId::of(name, generation))
            .await;
        let issue = |group: &mut Option<Group>, host: &mut Host<'_>| {
            if let Some(founding) = founding.clone() {
                *group = Some(match group.as_ref().filter(|_| options.new_group) {
                    Some(old) => old.found_successor(founding, host),
                    None => Group::found(node.peer_id(), founding, host),
                });
            }
            let group = group
                .as_mut()
                .ok_or_else(|| GroupError::NotShared(name.clone()))?;
            // A new group's roster must name its founder before it goes into a ticket.
            group.observe(presence.clone(), host);
            let secret = InvitationSecret(rand::random());
            let tickets = group.tickets();
            match options.peer {
                Some(peer) => {
                    let address = options.peer_address.clone();
                    tickets.issue_to(peer, address, secret, terms.right, host)
                }
                None => tickets.issue(secret, terms, &addresses, host),
            }
        };
        if founding.is_some() && earlier.is_some() {
            return self.switch_group(name, DeadValues::Discard, issue).await;
        }
        if founding.is_some() {
            self.discard_dead_values(name).await?;
        }
        driver.update(name, issue).await
    }

    /// The valid tickets that this node has issued for a database, oldest first.
    pub async fn tickets(&self, name: &DatabaseName) -> Result<Vec<IssuedTicket>, GroupError> {
        match self.0.group(name).await {
            Some(mut group) => Ok(group.tickets().list(wall_ms())),
            None => self.existing(name).await.map(|_| Vec::new()),
        }
    }

    /// Revokes a ticket by its text or its id, and returns the id. Nodes that the ticket has admitted stay subscribed.
    pub async fn revoke(
        &self,
        name: &DatabaseName,
        ticket_or_id: &str,
    ) -> Result<InvitationId, GroupError> {
        let name = name.clone();
        let text = ticket_or_id.to_owned();
        self.change(|this| async move {
            if this.0.group(&name).await.is_none() {
                this.existing(&name).await?;
                return Err(GroupError::NoTicket(name));
            }
            let id = this
                .0
                .update_group(&name, |group, host| group.tickets().revoke(&text, host))
                .await?;
            this.0.announced(&name, ANNOUNCE_TIMEOUT).await;
            Ok(id)
        })
        .await
    }

    /// Subscribes to the database of a ticket, or by name to one that this node has paused or left. Returns its name as soon as the
    /// download can begin; see [`Self::caught_up`]. A ticket whose right this node already has works offline and after its expiry too.
    pub async fn subscribe(
        &self,
        ticket_or_name: &str,
        options: SubscribeOptions,
    ) -> Result<DatabaseName, GroupError> {
        Ok(self.join(ticket_or_name, options).await?.name)
    }

    async fn join(
        &self,
        ticket_or_name: &str,
        options: SubscribeOptions,
    ) -> Result<Joined, GroupError> {
        options.extra_blocks()?;
        let first = |name| Joined {
            name,
            is_repeat: false,
        };
        let name = DatabaseName::parse(ticket_or_name.trim()).ok();
        if let Some(name) = name.filter(|_| !Ticket::resembles(ticket_or_name)) {
            if options.leave_group {
                return Err(GroupError::MoveWithoutTicket);
            }
            return self.resume(name, options).await.map(first);
        }
        let ticket: Ticket = ticket_or_name.parse()?;
        let name = ticket.database.clone();
        let group = self.0.group(&name).await;
        if group.as_ref().is_some_and(|it| it.has_used(&ticket)) {
            ticket.check_default(group.as_ref(), options.merge)?;
        } else {
            let error = match self.redeem(ticket.clone(), options.clone()).await {
                Err(error) if self.0.group(&name).await.is_some() => error,
                outcome => return outcome.map(first),
            };
            let ignored = self.change(|this| async move {
                this.0
                    .update_group(&ticket.database, |group, _| {
                        group.redemption_failed(&ticket, error)
                    })
                    .await
            });
            ignored.await?;
        }
        Ok(Joined {
            name: self.resume(name, options).await?,
            is_repeat: true,
        })
    }

    async fn resume(
        &self,
        name: DatabaseName,
        options: SubscribeOptions,
    ) -> Result<DatabaseName, GroupError> {
        let is_paused = self.0.inspect(&name, |it| it.is_paused).await == Ok(true);
        if !is_paused && self.0.group(&name).await.is_none() {
            // Wait for an offer before taking the lock, so that changes to other databases do not wait for the network.
            self.offered_generation(&name).await?;
        }
        self.change(|this| async move {
            match this.0.group(&name).await {
                Some(mut group) => {
                    group.resume()?;
                    let generation = group.database().1;
                    this.prepare_copy(&name, generation, group.right(), options.merge)
                        .await?;
                    let resumed = this.0.update_group(&name, |group, host| {
                        group.resume()?;
                        if options.merge {
                            group.merge_copy(host);
                        }
                        Ok(())
                    });
                    resumed.await?;
                    this.open(&name, generation).await?;
                }
                None if this.0.inspect(&name, |it| it.is_paused).await == Ok(true) => {
                    this.0.set_paused(&name, None).await?;
                }
                None => this.follow_peers(&name).await?,
            }
            Ok(name)
        })
        .await
    }

    async fn redeem(
        &self,
        ticket: Ticket,
        options: SubscribeOptions,
    ) -> Result<DatabaseName, GroupError> {
        self.check_name(&ticket, &options).await?;
        if ticket.issuer == self.0.node.peer_id() {
            return Err(GroupError::OwnTicket);
        }
        let admission = redeem::redeem(&self.0.node, &ticket).await?;
        self.change(|this| async move {
            let name = ticket.database.clone();
            let me = this.0.node.peer_id();
            this.check_name(&ticket, &options).await?;
            let earlier = this.0.group(&name).await;
            let is_member = earlier.as_ref().is_some_and(|it| it.is_of(&ticket));
            if let Some(earlier) = earlier.filter(|it| it.is_subscribed() && !is_member) {
                let choice = options.extra_blocks()?;
                let dead_values = match choice {
                    ExtraBlocks::Merge => DeadValues::Discard,
                    ExtraBlocks::Refuse | ExtraBlocks::SetAside => DeadValues::Keep,
                };
                let moved = this.switch_group(&name, dead_values, |group, host| {
                    *group = Some(earlier.move_to(&ticket, admission.clone(), choice, host)?);
                    Ok(())
                });
                moved.await?;
                this.open(&name, ticket.generation).await?;
                return Ok(name);
            }
            this.prepare_copy(&name, ticket.generation, right_of(&ticket), options.merge)
                .await?;
            if !is_member {
                let database = DatabaseId::of(&name, ticket.generation);
                let forgotten = Sharing(&this.0.node).forget_purges(database).await;
                forgotten.map_err(failed)?;
            }
            let joined = this.0.update(&name, |group, host| {
                let group =
                    group.insert(Group::join(me, &ticket, admission, group.as_ref(), host)?);
                if options.merge {
                    group.merge_copy(host);
                }
                Ok(())
            });
            joined.await?;
            this.open(&name, ticket.generation).await?;
            Ok(name)
        })
        .await
    }

    /// Subscribes without a ticket, to the generation that most connected peers have.
    async fn follow_peers(&self, name: &DatabaseName) -> Result<(), GroupError> {
        let generation = self.offered_generation(name).await?;
        self.clear_name(name, generation, Right::Write, true)
            .await?;
        self.open(name, generation).await
    }

    /// Waits until a connected peer offers the database.
    async fn offered_generation(&self, name: &DatabaseName) -> Result<u64, GroupError> {
        let own = self
            .info(name)
            .await?
            .filter(|it| it.keys > 0)
            .map(|it| it.generation);
        let offered = timeout(PEER_TIMEOUT, async {
            loop {
                let offers = self.0.node.peer_generations(name).await.into_iter();
                match offers
                    .max_by_key(|(generation, peers)| (own == Some(*generation), peers.len()))
                {
                    Some((generation, _)) => return generation,
                    None => sleep(RETRY_DELAY).await,
                }
            }
        });
        offered.await.map_err(|_| GroupError::Unreachable {
            cause: format!("no connected peer offers {name}; start one, or subscribe with a ticket from `kvdb share`"),
        })
    }

    /// Waits until this node has the writes that the group had when it subscribed, and those of its connected subscribers. There is
    /// no timeout, but the call fails with [`GroupError::Unreachable`] if an [`Obstacle`] other than a pause prevents catching up.
    pub async fn caught_up(&self, name: &DatabaseName) -> Result<(), GroupError> {
        let mut unblocked = now();
        loop {
            let status = self.confirmed_status(name).await?;
            match (status.right, status.state) {
                (Right::Removed, _) => return Err(GroupError::Removed(name.clone())),
                (_, SubscriptionState::Left) => return Err(GroupError::Left(name.clone())),
                _ if status.is_caught_up => return Ok(()),
                _ => {}
            }
            match status
                .obstacle
                .filter(|obstacle| obstacle.ends_wait && status.state != SubscriptionState::Paused)
            {
                None => unblocked = now(),
                Some(_) if unblocked.elapsed() < OBSTACLE_GRACE => {}
                Some(Obstacle { message: cause, .. }) => {
                    return Err(GroupError::Unreachable { cause });
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Stops replicating a database until [`Self::subscribe`] is called with its name, also across restarts. The copy stays
    /// readable and writable.
    pub async fn pause(&self, name: &DatabaseName) -> Result<(), GroupError> {
        let name = name.clone();
        self.change(|this| async move {
            let generation = this.existing(&name).await?.generation;
            this.0.set_paused(&name, Some(generation)).await
        })
        .await
    }

    /// Removes this node's copy; the other subscribers keep theirs. Unless forced, it waits a few seconds for a connected writer to
    /// acknowledge every write, and otherwise fails with [`GroupError::Unsent`]. A removed node with data, and a group's owner, must force it.
    pub async fn unsubscribe(&self, name: &DatabaseName, force: bool) -> Result<(), GroupError> {
        let name = name.clone();
        self.change(|this| async move {
            let copy = this.listed(&name).await?;
            let group = this.0.group(&name).await.filter(Group::is_subscribed);
            let generation = group.map(|it| it.database().1);
            let generation = copy.as_ref().map(|it| it.generation).or(generation);
            let generation = generation.ok_or_else(|| GroupError::NotFound(name.clone()))?;
            departure::leave(&this.0, &name, generation, force).await?;
            this.0.announced(&name, ANNOUNCE_TIMEOUT).await;
            Ok(())
        })
        .await
    }

    /// Removes another subscriber or makes it read-only, for the whole group, and invalidates the earlier tickets. Waits a few
    /// seconds until the connected subscribers have the change. The others receive it when they connect to any subscriber that has
    /// it.
    pub async fn restrict(
        &self,
        name: &DatabaseName,
        peer: PeerId,
        right: Right,
    ) -> Result<(), GroupError> {
        let name = name.clone();
        self.change(|this| async move {
            if this.0.group(&name).await.is_none() {
                this.existing(&name).await?;
            }
            this.0
                .update_group(&name, |group, host| group.restrict(peer, right, host))
                .await?;
            this.0.announced(&name, ANNOUNCE_TIMEOUT).await;
            Ok(())
        })
        .await
    }

    /// This node's subscription to a database, with the subscribers. Without tickets, those are the peers that it has synced with.
    pub async fn status(&self, name: &DatabaseName) -> Result<Subscription, GroupError> {
        self.0.check_plain(name)?;
        let me = self.0.node.peer_id();
        let last_seen = self.0.last_seen().await;
        self.0
            .inspect(name, |view| Subscription::of(view, name, me, &last_seen))
            .await
    }

    /// The databases that this node shares by tickets, has left, or has paused.
    pub async fn names(&self) -> Vec<DatabaseName> {
        self.0.names().await
    }

    /// The catalogue entry of the local copy, if there is one. Fails for a partitioned database.
    async fn listed(&self, name: &DatabaseName) -> Result<Option<DatabaseInfo>, GroupError> {
        self.0.check_plain(name)?;
        let node = self.0.node.clone();
        let all = crate::task::spawn_blocking(move || node.databases()).await;
        let mut all = all.map_err(failed)?.map_err(failed)?.into_iter();
        Ok(all.find(|it| it.name == *name))
    }

    /// As [`Self::listed`], but fails if the copy is unreadable.
    async fn info(&self, name: &DatabaseName) -> Result<Option<DatabaseInfo>, GroupError> {
        match self.listed(name).await? {
            Some(DatabaseInfo {
                unavailable: Some(cause),
                ..
            }) => Err(GroupError::Failed { cause }),
            found => Ok(found),
        }
    }

    async fn existing(&self, name: &DatabaseName) -> Result<DatabaseInfo, GroupError> {
        self.info(name)
            .await?
            .ok_or_else(|| GroupError::NotFound(name.clone()))
    }

    /// Fails if this node's own database of that name conflicts with the ticket's. Call it before redeeming the ticket.
    async fn check_name(
        &self,
        ticket: &Ticket,
        options: &SubscribeOptions,
    ) -> Result<(), GroupError> {
        let name = &ticket.database;
        let group = self.0.group(name).await;
        let is_obstacle = |group: &Group| {
            let may_move = options.leave_group && group.database().1 == ticket.generation;
            group.is_subscribed() && !group.is_of(ticket) && !may_move
        };
        if group.as_ref().is_some_and(is_obstacle) {
            return Err(GroupError::OtherGroup(name.clone()));
        }
        self.resolve_clash(name, ticket.generation, right_of(ticket), options.merge)
            .await?;
        ticket.check_default(group.as_ref(), options.merge)
    }

    /// Decides whether the node's own database of that name is merged or removed; `None` if there is no clash.
    async fn resolve_clash(
        &self,
        name: &DatabaseName,
        generation: u64,
        right: Right,
        merge: bool,
    ) -> Result<Option<ClashResolution>, GroupError> {
        let Some(info) = self.info(name).await? else {
            return Ok(None);
        };
        let keys = info.keys;
        let has_same_id = info.id == DatabaseId::of(name, generation);
        let resolved = self.0.inspect(name, |&view| {
            let clash = (view.group.is_none() || !has_same_id).then_some(NameClash {
                view,
                keys,
                has_same_id,
            });
            clash.map(|it| it.resolve(name, right, merge)).transpose()
        });
        resolved.await?
    }

    /// Resolves a name clash before the node subscribes. A copy that is merged into the group first loses its deleted values.
    async fn prepare_copy(
        &self,
        name: &DatabaseName,
        generation: u64,
        right: Right,
        merge: bool,
    ) -> Result<(), GroupError> {
        if self.clear_name(name, generation, right, merge).await? == Some(ClashResolution::Merge) {
            self.discard_dead_values(name).await?;
        }
        Ok(())
    }

    /// Discards deleted values from a copy's history. A group receives the history of a database that enters it, and must not see
    /// values that were deleted earlier.
    async fn discard_dead_values(&self, name: &DatabaseName) -> Result<(), GroupError> {
        let copy = self.0.copies.open(name).await.map_err(failed)?;
        let is_done = copy.discard_dead_values().await.map_err(failed)?;
        is_done.then_some(()).ok_or_else(|| GroupError::Unreachable {
            cause: format!("cannot discard the deleted values of {name} while a peer downloads it; try again later"),
        })
    }

    /// Frees the name for this generation: removes a clashing database that has no needed data, and forgets an earlier drop of the name.
    async fn clear_name(
        &self,
        name: &DatabaseName,
        generation: u64,
        right: Right,
        merge: bool,
    ) -> Result<Option<ClashResolution>, GroupError> {
        let node = &self.0.node;
        let resolution = self.resolve_clash(name, generation, right, merge).await?;
        if resolution == Some(ClashResolution::Remove) {
            let empty = self.existing(name).await?;
            node.remove_copy(name, empty.generation)
                .await
                .map_err(failed)?;
        }
        if self.info(name).await?.is_none() {
            node.forget_drop(name).await.map_err(failed)?;
        }
        Ok(resolution)
    }

    async fn open(&self, name: &DatabaseName, generation: u64) -> Result<(), GroupError> {
        self.0
            .node
            .database_at(name, generation)
            .await
            .map_err(failed)?;
        self.0.set_paused(name, None).await
    }
}
