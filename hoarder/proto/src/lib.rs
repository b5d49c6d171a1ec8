//! The fleet protocol without I/O: state machines and wire formats that take inputs, time and
//! randomness as arguments. The `hoarder` crate drives them on a node, and the simulator drives
//! them under virtual time. Applications use `hoarder`.

#![deny(missing_docs)]

pub mod agreement;
pub mod barrier;
pub mod claims;
pub mod controller;
mod counter;
pub mod db;
mod ids;
mod interface;
pub mod join;
pub mod limits;
mod links;
pub mod member;
pub mod membership;
pub mod names;
pub mod placement;
pub mod read;
pub mod reconcile;
pub mod recovery;
pub mod registry;
pub mod replay;
pub mod replicas;
pub mod routing;
mod sequencing;
pub mod wire;
mod writes;

/// Items for the other crates of this workspace. They are not part of the API: any release may change them.
#[doc(hidden)]
pub mod internal {
    /// The protocol levels that a simulated member can announce.
    pub const LEVELS: std::ops::RangeInclusive<u64> =
        crate::registry::QUORUM_CHECK_LEVEL..=crate::registry::CURRENT_LEVEL;

    pub use kvdb_proto::clock::internal::BootClockReading;

    pub use crate::controller::causes::{explain, is_futile, report_impairments, sound_holders};
    pub use crate::controller::edge::{
        change_grant, markers_at_replicas, replica_states, replica_vitals, replicas_with_copy,
        report_copies, report_vitals, respond_to_poll, site_grant,
    };
    pub use crate::controller::setup::ControllerSetup;
    pub use crate::controller::slow_disk::report_sync_time;
    pub use crate::counter::{
        LAST_SMALL_WRITER, LocalWriter, Tally, add_marker, local_request, lookup, small_writer,
        subtotal_key,
    };
    pub use crate::db::kinds::{kind_of_read, kind_of_refusal, kind_of_write};
    pub use crate::member::callers::{Callers, Outcome, Submission};
    pub use crate::read::resume::is_repeat;
    pub use crate::registry::configuration::Voters;
    pub use crate::registry::partitions::layouts;
    pub use crate::registry::replicas::{Copies, Grant, LastSync};
    pub use crate::registry::vitals::{LastVitals, Vitals};
    pub use crate::replicas::edge::Edge;
    pub use crate::replicas::hold::{HOLD_PROTOCOL, HOLD_TIME, LongPoll, PollReply};
    pub use crate::replicas::machine::{CopyRecords, EdgeAction, EdgeMachine, EdgeObservation};
    pub use crate::replicas::sample::{CopySample, Download};
    pub use crate::replicas::terms::{Report, Request, Response};
    pub use crate::sequencing::{Fault, JobTicket, Offer, Resolution, Round, Sequel, Verdict};
    pub use crate::wire::channels::{CHANNEL_CREDIT, CHANNEL_WINDOW, ChannelFrame, channel_cost};
    pub use crate::wire::checksums::{decode_checksums, encode_checksums};
    pub use crate::wire::ops::{decode_write, encode_write};
    pub use crate::wire::selection::{decode_keys, encode_keys};
    pub use crate::writes::{
        COMMIT_DURABILITY, CommitMode, Ordering, WriteMode, answer_commit, decode_commit,
        refuse_malformed, submit_write,
    };

    use std::collections::{BTreeMap, BTreeSet};

    use kvdb_proto::clock::internal::{Resumed, Terms};
    use kvdb_proto::replication::internal::MergedProposal;

    use crate::agreement::{Kind, Plan, Task};
    use crate::wire::Body;
    use crate::{Controller, Moment};

    /// Returns a drained list of actions to the member, which reuses its allocation.
    pub fn recycle_actions<H: Clone>(
        member: &mut crate::member::Member<H>,
        drained: Vec<crate::member::Action<H>>,
    ) {
        member.recycle(drained);
    }

    /// An empty list for the next [`Event::Durable`](crate::member::Event::Durable).
    pub fn spare_states<H>(
        member: &mut crate::member::Member<H>,
    ) -> Vec<(kvdb_proto::PeerId, crdt::VersionVector)> {
        std::mem::take(&mut member.spare_states)
    }

    /// As [`Task::run`], for the payloads of [`encode_write`]. Pass the view's `replica` only if the engine cannot change it meanwhile.
    ///
    /// # Errors
    /// The snapshot cannot be read.
    pub fn run_task<V: crdt::View>(
        task: &Task,
        replica: Option<&crdt::Replica>,
        view: &V,
        env: &mut crdt::Env<'_>,
    ) -> Result<Plan, V::Error> {
        task.plan(replica, view, env, |_, payload| {
            decode_write(payload.clone())
        })
    }

    /// The approximate number of bytes that a task holds until its commit; `None` if the task only reads.
    pub fn write_bytes(task: &Task) -> Option<usize> {
        task.write_bytes()
    }

    /// The next voter that has merged a block from a proposal on its disk, so that replication need not send it that block.
    pub fn next_merged(controller: &mut Controller) -> Option<MergedProposal> {
        controller.next_merged()
    }

    /// The request id of a call, if the task proposes that call.
    pub fn proposed_request(task: &Task, call: u64) -> Option<crdt::RequestId> {
        match &task.kind {
            Kind::Propose(_, calls) => calls.iter().find(|it| it.call == call).map(|it| it.request),
            _ => None,
        }
    }

    /// The operation in the body of a [`Frame::Call`](crate::wire::Frame::Call), if that forwards one.
    pub fn forwarded_operation(body: bytes::Bytes) -> Option<crate::wire::Operation> {
        match Body::decode(body) {
            Ok(Body::Operation(operation, _)) => Some(operation),
            _ => None,
        }
    }

    /// Whether the driver may skip the sync after a task, because the member requests that sync later.
    pub fn defers_sync(task: &Task) -> bool {
        task.defers_sync()
    }

    /// Reports, before the member starts, the last block of an [unfinished](crdt::ballots::Ballots::unfinished) proposal on its disk.
    pub fn found_unfinished(
        controller: &mut Controller,
        database: crdt::DatabaseId,
        last: crdt::Dot,
    ) {
        controller.found_unfinished(database, last);
    }

    /// Reports, before the member starts, that the driver will convert an offered copy's expiries, and then call
    /// [`Controller::migrated`].
    pub fn await_conversion(controller: &mut Controller, name: crdt::DatabaseName) {
        controller.await_conversion(name);
    }

    /// Whether a member is importing a standalone copy. The copy's values arrive before the touches that convert their expiries, so no
    /// holder may delete expired values meanwhile.
    pub fn is_receiving_import(controller: &Controller, database: &crdt::DatabaseId) -> bool {
        controller.is_receiving_import(database)
    }

    /// As [`Controller::create_database`], for a partitioned database.
    pub fn create_partitioned(
        controller: &mut Controller,
        token: u64,
        name: &crdt::DatabaseName,
        partitioning: crdt::Partitioning,
        settings: Option<crate::DatabaseSettings>,
        deadline: crate::Moment,
    ) -> Vec<crate::Output> {
        controller.create_partitioned(token, name, Some(partitioning), settings, deadline)
    }

    /// As [`crate::placement::desired`], also for a partition and with zones.
    pub fn desired(
        registry: &crate::registry::Registry,
        database: &crdt::DatabaseId,
        candidates: &BTreeMap<kvdb_proto::PeerId, u64>,
        holders: u8,
    ) -> Vec<kvdb_proto::PeerId> {
        crate::placement::spread(
            registry.draw(database),
            candidates,
            registry.zones(),
            holders,
        )
    }

    /// The zones of a database's voters. There are two sets during a change.
    pub fn voter_zones<'a>(
        registry: &'a crate::registry::Registry,
        database: &crdt::DatabaseId,
    ) -> Vec<Vec<Option<&'a crate::names::Zone>>> {
        let sets = registry.holders(database).configuration.sets();
        sets.map(|set| {
            set.peers
                .iter()
                .map(|voter| registry.zones().get(voter))
                .collect()
        })
        .collect()
    }

    /// The voters of a database or of the registry, each set with its write quorum. There are two sets during a change.
    pub fn voters(controller: &Controller, database: &crdt::DatabaseId) -> Vec<Voters> {
        controller.configuration(database).sets().cloned().collect()
    }

    /// How many more members can fail before a database's default calls do; `None` if they fail already.
    pub fn survives(controller: &Controller, database: &crdt::DatabaseId) -> Option<usize> {
        controller.survives(database)
    }

    /// Checks that no quorum needs a member now. The outcome is an [`Output::Record`](crate::Output::Record).
    pub fn can_stop(
        controller: &mut Controller,
        token: u64,
        peer: kvdb_proto::PeerId,
        deadline: crate::Moment,
    ) -> Vec<crate::Output> {
        controller.can_stop(token, peer, deadline)
    }

    /// As [`Controller::begin_recovery`]. With `replaces_lost`, the databases without a copy start again empty.
    ///
    /// # Errors
    /// Another recovery is running.
    pub fn begin_recovery(
        controller: &mut Controller,
        forget: Option<BTreeSet<kvdb_proto::PeerId>>,
        replaces_lost: bool,
        now: crate::Moment,
    ) -> Result<(), crate::recovery::RecoveryError> {
        controller.begin_recovery_with(forget, replaces_lost, now)
    }

    /// The coverage marks of the rare races that this member has encountered since its start.
    pub fn races(controller: &Controller) -> &BTreeSet<&'static str> {
        controller.races()
    }

    /// Passes the saved fleet time to a member that is about to start. Read `resumed` before `now`.
    pub fn resume_time(controller: &mut Controller, resumed: Resumed, now: Moment) {
        controller.resume_time(resumed, now);
    }

    /// The terms that go with an [`Action::SetTime`](crate::member::Action::SetTime).
    pub fn time_terms(controller: &Controller) -> Terms {
        controller.time_terms()
    }

    /// As [`Member::observe_clock`](crate::member::Member::observe_clock), for a driver whose node keeps the time through a suspend. If the
    /// node may have been suspended, `by_boot_clock` is called; it must read that time first, and then the monotonic clock.
    pub fn observe_clocks(
        controller: &mut Controller,
        wall_ms: u64,
        now: Moment,
        by_boot_clock: impl FnOnce() -> BootClockReading,
    ) {
        controller.observe_clock(wall_ms, now, || Some(by_boot_clock()));
    }

    /// Whether new databases get the default settings of a fleet that includes this member.
    pub fn counts_in_defaults(controller: &Controller) -> bool {
        controller.counts_in_defaults()
    }

    /// Whether an unreachable decider may have a proposal that no other holder knows of. A new proposal prevents that earlier one from
    /// being chosen.
    pub fn is_decider_absent(controller: &Controller, database: &crdt::DatabaseId) -> bool {
        controller.is_decider_absent(database)
    }

    /// The holder that probably orders the conditional writes of a database, unless it is unreachable or a nearer holder should take over.
    pub fn locate_decider(
        controller: &mut Controller,
        database: &crdt::DatabaseId,
        now: Moment,
    ) -> (Option<kvdb_proto::PeerId>, Vec<crate::Output>) {
        controller.locate_decider(database, now)
    }
}

#[cfg(test)]
mod testing;

pub use barrier::{Durability, Outcome, UnconfirmedReason};
pub use controller::Controller;
pub use ids::{Epoch, Moment, StoreId};
pub use interface::{Input, Output};
pub use kvdb_proto::PeerId;
pub use registry::DatabaseSettings;
pub use wire::Refusal;
