//! Distinguishes network activity from the traffic of an [idle](crate::idle) node: pings, searches, redials and anti-entropy rounds.
//! That idle traffic counts as activity only if it changes a status.

use kvdb_proto::replication::machine::StreamEvent;
use kvdb_proto::replication::status::PeerStatus;
use kvdb_proto::replication::wire::Frame;

use super::{Event, Report};
use crate::idle::note_activity;

pub(super) fn note_event(event: &Event) {
    match event {
        Event::Discovery(_) | Event::Nearby(_) | Event::Gossip { .. } | Event::Input(_) => {}
        _ => note_activity(),
    }
}

pub(super) fn note_report(report: &Report) {
    match report {
        Report::Sync(StreamEvent::Frame(
            Frame::Have { .. } | Frame::Wanted(..) | Frame::HaveList { .. } | Frame::Ack { .. },
        )) => {}
        _ => note_activity(),
    }
}

pub(super) fn note_peers(old: &[PeerStatus], new: &[PeerStatus]) {
    let [old, new] = [old, new].map(|all| all.iter().map(|peer| (peer.syncing, &peer.databases)));
    if old.ne(new) {
        note_activity();
    }
}

pub(super) fn set_status<T: PartialEq>(status: &mut T, new: T) {
    if *status != new {
        *status = new;
        note_activity();
    }
}
