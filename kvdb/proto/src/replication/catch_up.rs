//! The drivers' interface to catching up by rows. It runs beside the machine's inputs and outputs, which cannot grow.

use crdt::View;
use crdt::internal::mirror::{Goal, Mirror, MirrorError, Split};

use super::Moment;
use super::machine::{Epoch, NetMachine, Output};
pub use super::sync::catch_up::model::check as check_model;
pub use super::sync::catch_up::{Action, Event, Survey, Verify};
pub use super::wire::catch_up::{AnyFrame, CatchUpFrame};
pub use super::wire::spread::SpreadFrame;

/// The default for [`enable`]: the longest history that a newcomer is sent as blocks.
pub const NEWCOMER_BYTES: usize = 64 << 10;
/// The largest frame of a response, apart from its last entry.
pub const RESPONSE_FRAME_BYTES: usize = 128 << 10;

/// Promises to call [`take_actions`] after each call of the machine. Call it before any peer connects.
pub fn enable<R>(machine: &mut NetMachine<R>, newcomer_bytes: usize) {
    machine.sync.enable_catch_up(newcomer_bytes);
}

/// For a simulation, whose blocks have no real signatures.
pub fn verify_pieces_with<R>(machine: &mut NetMachine<R>, verify: Verify) {
    machine.sync.verify_pieces_with(verify);
}

/// What the driver must do, after the outputs of its last call.
pub fn take_actions<R>(machine: &mut NetMachine<R>) -> Vec<Action> {
    machine.sync.take_actions()
}

/// Processes an event. A frame comes with the epoch of its stream.
pub fn handle<R>(
    machine: &mut NetMachine<R>,
    (event, epoch): (Event, Option<Epoch>),
    now: Moment,
) -> Vec<Output<R>> {
    if matches!(&event, Event::Frame(peer, ..) if machine.epoch_of(peer) != epoch) {
        return Vec::new();
    }
    machine.call_sync(now, |sync| sync.catch_up_event(event, now))
}

/// Divides spans of a database's mirror. The view must not change meanwhile.
///
/// # Errors
/// The store cannot be read.
pub fn survey<V: View>(
    view: &V,
    goal: Goal,
    splits: &[Split],
) -> Result<Survey, MirrorError<V::Error>> {
    let (merged, mut found) = (&view.state()?.merged(), Survey::default());
    for split in splits {
        let (parts, rest) = Mirror { view, goal, merged }.survey(split)?;
        found.0.extend(parts);
        found.1.extend(rest);
    }
    Ok(found)
}
