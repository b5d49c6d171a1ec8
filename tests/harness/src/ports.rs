//! Loopback ports that no other test uses, even while the node that listens on them is stopped.
//!
//! A process reserves a block of ports by listening on its first one until it exits. `tests/e2e/cluster.py` does the same.

use std::net::TcpListener;
use std::ops::Range;
use std::sync::Mutex;

/// All blocks lie below the ephemeral range, so that no outgoing connection takes a port.
const FIRST: u16 = 10_000;
const BLOCKS: u16 = 400;
const BLOCK_SIZE: u16 = 50;

fn listen(port: u16) -> Option<TcpListener> {
    TcpListener::bind(("127.0.0.1", port)).ok()
}

fn reserve_block() -> Range<u16> {
    let start = u16::try_from(std::process::id() % u32::from(BLOCKS)).unwrap();
    let mut blocks = (start..start + BLOCKS).map(|block| FIRST + block % BLOCKS * BLOCK_SIZE);
    let reserved = blocks.find_map(|first| Some((first, listen(first)?)));
    let (first, reservation) = reserved.expect("a free block of ports");
    std::mem::forget(reservation);
    first + 1..first + BLOCK_SIZE
}

/// The first of `count` consecutive free ports.
pub fn free_ports(count: u16) -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    assert!(count < BLOCK_SIZE);
    let mut unused = UNUSED.lock().unwrap();
    loop {
        if unused.len() < usize::from(count) {
            *unused = reserve_block();
        }
        let first = unused.start;
        unused.start += count;
        if (first..unused.start).all(|port| listen(port).is_some()) {
            return first;
        }
    }
}

pub fn free_port() -> u16 {
    free_ports(1)
}
