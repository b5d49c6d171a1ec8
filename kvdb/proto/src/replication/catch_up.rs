//! The drivers' interface to catching up by rows, in which a copy fetches the rows that differ from a peer's instead of replaying blocks.
//!
//! It has its own events and actions, because the machine's `Input` and `Output` are released enums that cannot gain variants.

use crdt::internal::mirror::{Goal, Mirror, MirrorError, Split};
use crdt::{DatabaseId, View};

use super::Moment;
use super::machine::{Epoch, NetMachine, Output};
use super::sync::catch_up::Transfer;
pub use super::sync::catch_up::pass::{Pass, Unexpected};
pub use super::sync::catch_up::{Action, CatchUpOptions, Event, MirrorSummaries, Verify};
use crate::PeerId;
pub use crate::wire::catch_up::{AnyFrame, CatchUpFrame};
pub use crate::wire::spread::SpreadFrame;

/// The largest frame of a response, apart from its last entry.
pub const RESPONSE_FRAME_BYTES: usize = 128 << 10;

impl<R> NetMachine<R> {
    /// Takes the pending actions. The driver executes them after the outputs of its last call of the machine.
    #[doc(hidden, alias = "internal")]
    pub fn take_catch_up_actions(&mut self) -> Vec<Action> {
        self.sync.take_actions()
    }

    /// Processes an event. A frame comes with the epoch of its stream, and is ignored if that stream has ended or been replaced.
    #[doc(hidden, alias = "internal")]
    pub fn handle_catch_up(
        &mut self,
        event: Event,
        epoch: Option<Epoch>,
        now: Moment,
    ) -> Vec<Output<R>> {
        if matches!(&event, Event::Frame(peer, ..) if self.epoch_of(peer) != epoch) {
            return Vec::new();
        }
        self.call_sync(now, |sync| sync.catch_up_event(event, now))
    }

    /// The copies that are catching up by rows.
    #[doc(hidden, alias = "internal")]
    pub fn transfers(&self) -> Vec<Transfer> {
        self.sync.transfers(self.now)
    }

    /// Downloads a holder's copy for a rebase. If `holder` is `None`, discards the download instead.
    #[doc(hidden, alias = "internal")]
    pub fn download(
        &mut self,
        database: DatabaseId,
        holder: Option<PeerId>,
        now: Moment,
    ) -> Vec<Output<R>> {
        self.call_sync(now, |sync| match holder {
            Some(holder) => sync.rebase(database, holder),
            None => sync.abandon_rebase(database),
        })
    }

    /// The peer from which a database has last asked for rows.
    #[doc(hidden, alias = "internal")]
    pub fn catch_up_sender(&self, database: &DatabaseId) -> Option<PeerId> {
        self.sync.catch_up_sender(database)
    }
}

/// Executes an `Action::Survey`: divides key ranges of a database's mirror into summarized parts. The view must not change meanwhile.
///
/// # Errors
/// The store cannot be read.
pub fn survey<V: View>(
    view: &V,
    goal: Goal,
    splits: &[Split],
) -> Result<MirrorSummaries, MirrorError<V::Error>> {
    let merged = &view.state()?.merged();
    let mut found = MirrorSummaries::default();
    for split in splits {
        let (parts, rest) = Mirror { view, goal, merged }.survey(split)?;
        found.0.extend(parts);
        found.1.extend(rest);
    }
    Ok(found)
}
