//! Peer ids as text. Every fleet response names members, and base58 encoding is slow.

use std::cell::RefCell;
use std::collections::VecDeque;

use kvdb::PeerId;

const CACHED_PER_THREAD: usize = 32;

thread_local! {
    static CACHE: RefCell<VecDeque<(PeerId, String)>> = const { RefCell::new(VecDeque::new()) };
}

pub(crate) fn peer_text(peer: PeerId) -> String {
    with_peer_text(peer, str::to_owned)
}

pub(crate) fn with_peer_text<T>(peer: PeerId, read: impl FnOnce(&str) -> T) -> T {
    CACHE.with_borrow_mut(|cache| {
        if let Some((_, text)) = cache.iter().find(|(cached, _)| *cached == peer) {
            return read(text);
        }
        let text = peer.to_base58();
        cache.push_front((peer, text.clone()));
        cache.truncate(CACHED_PER_THREAD);
        read(&text)
    })
}
