//! The drivers' interface to catching up by rows, in which a copy fetches the rows that differ from a peer's instead of replaying blocks.
//!
//! It has its own events and actions, because the machine's `Input` and `Output` are released enums that cannot gain variants.

use crdt::View;
use crdt::internal::mirror::{Goal, Mirror, MirrorError, Split};

use super::Moment;
use super::machine::{Epoch, NetMachine, Output};
pub use super::sync::catch_up::pass::{Pass, Unexpected};
pub use super::sync::catch_up::{Action, CatchUpOptions, Event, MirrorSummaries, Verify};
pub use super::wire::catch_up::{AnyFrame, CatchUpFrame};
pub use super::wire::spread::SpreadFrame;

/// The largest frame of a response, apart from its last entry.
pub const RESPONSE_FRAME_BYTES: usize = 128 << 10;

/// Takes the pending actions. The driver executes them after the outputs of its last call of the machine.
pub fn take_actions<R>(machine: &mut NetMachine<R>) -> Vec<Action> {
    machine.sync.take_actions()
}

/// Processes an event. A frame comes with the epoch of its stream, and is ignored if that stream has ended or been replaced.
pub fn handle<R>(
    machine: &mut NetMachine<R>,
    event: Event,
    epoch: Option<Epoch>,
    now: Moment,
) -> Vec<Output<R>> {
    if matches!(&event, Event::Frame(peer, ..) if machine.epoch_of(peer) != epoch) {
        return Vec::new();
    }
    machine.call_sync(now, |sync| sync.catch_up_event(event, now))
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
