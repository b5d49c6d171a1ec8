use std::collections::{BTreeMap, BTreeSet};

use multihash::Multihash;

use super::super::sources::{Sources, tag};
use crate::PeerId;
use crate::limits::replication::MAX_FRAME_ENTRIES;
use crate::replication::sync::SessionId;
use crate::wire::spread::Feed;

/// A peer whose id is its own digest.
fn peer_with_digest(digest: &[u8]) -> PeerId {
    PeerId::from_multihash(Multihash::wrap(0, digest).unwrap()).unwrap()
}

fn author(number: usize) -> PeerId {
    peer_with_digest(&number.to_be_bytes())
}

fn all_but(authors: &[usize]) -> Feed {
    Feed::AllBut(authors.iter().map(|number| tag(&author(*number))).collect())
}

/// The feeds of the sessions with these ids, at a node that is connected to the `direct` authors.
fn feeds(sources: &mut Sources, sessions: &[u64], direct: &[usize]) -> Vec<Feed> {
    let candidates = sessions.iter().copied().map(SessionId).collect();
    let direct = direct.iter().map(|number| tag(&author(*number))).collect();
    sources.feeds(&candidates, &direct).into_values().collect()
}

#[test]
fn two_oldest_peers_forward_the_authors_without_a_session() {
    assert_eq!(
        feeds(&mut Sources::default(), &[3, 5, 8, 9], &[1, 2]),
        [all_but(&[1, 2]), all_but(&[1, 2]), Feed::Own, Feed::Own]
    );
}

#[test]
fn first_forwarder_to_deliver_becomes_the_only_source() {
    let mut sources = Sources::default();
    assert!(sources.delivered(&author(7), SessionId(2)));
    assert!(!sources.delivered(&author(7), SessionId(2)));
    assert!(!sources.delivered(&author(7), SessionId(1)));
    assert_eq!(
        feeds(&mut sources, &[1, 2, 3], &[]),
        [all_but(&[7]), all_but(&[]), Feed::Own]
    );
}

#[test]
fn peer_of_a_pull_takes_over_an_author_until_that_delivers_first_again() {
    let mut sources = Sources::default();
    let before = feeds(&mut sources, &[1, 2, 3], &[7]);
    sources.last_pulled = Some(SessionId(3));
    assert_eq!(feeds(&mut sources, &[1, 2, 3], &[7])[2], all_but(&[7]));
    assert!(sources.delivered(&author(7), SessionId(3)));
    // It stays the source when another peer is pulled from.
    sources.last_pulled = Some(SessionId(1));
    assert_eq!(
        feeds(&mut sources, &[1, 2, 3], &[7]),
        [all_but(&[7]), all_but(&[7]), all_but(&[])]
    );
    assert!(sources.delivered_directly(&author(7)));
    assert!(!sources.delivered_directly(&author(7)));
    assert_eq!(feeds(&mut sources, &[1, 2, 3], &[7]), before);
}

#[test]
fn peer_of_a_pull_takes_over_from_a_forwarder() {
    let mut sources = Sources::default();
    sources.delivered(&author(7), SessionId(1));
    sources.last_pulled = Some(SessionId(3));
    assert!(sources.delivered(&author(7), SessionId(3)));
    assert_eq!(
        feeds(&mut sources, &[1, 2, 3], &[]),
        [all_but(&[7]), all_but(&[7]), all_but(&[])]
    );
}

#[test]
fn authors_of_an_ended_session_return_to_the_oldest_peers() {
    let mut sources = Sources::default();
    sources.delivered(&author(7), SessionId(1));
    assert_eq!(
        feeds(&mut sources, &[2, 3, 4], &[]),
        [all_but(&[]), all_but(&[]), Feed::Own]
    );
    assert!(sources.delivered(&author(7), SessionId(3)));
}

#[test]
fn any_number_of_authors_fits_into_memory_and_into_a_frame() {
    let mut sources = Sources::default();
    let authors = (0..MAX_FRAME_ENTRIES + 100).map(author);
    let recorded = authors.filter(|author| sources.delivered(author, SessionId(1)));
    assert_eq!(recorded.count(), MAX_FRAME_ENTRIES);
    let direct: BTreeSet<_> = (10_000..10_100)
        .map(|number| tag(&author(number)))
        .collect();
    let feeds: BTreeMap<_, _> = sources.feeds(&[SessionId(1), SessionId(2)].into(), &direct);
    let Feed::AllBut(excluded) = &feeds[&SessionId(2)] else {
        panic!("the second oldest peer does not forward")
    };
    assert_eq!(excluded.len(), MAX_FRAME_ENTRIES);
    assert!(excluded.is_superset(&direct));
}

#[test]
fn tag_is_the_end_of_the_id_however_short_that_is() {
    assert_eq!(tag(&peer_with_digest(&[1, 2, 3, 4, 5])), [2, 3, 4, 5]);
    assert_eq!(tag(&peer_with_digest(&[1])), [0; 4]);
}
