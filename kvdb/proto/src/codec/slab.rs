//! Lets the short messages of a thread share one allocation. A buffer of its own would cost each of them two.

use std::cell::Cell;

use bytes::{Bytes, BytesMut};
use crdt::internal::reset_writer;

use super::Writer;

/// The memory that one message can keep in use.
const SLAB_BYTES: usize = 2 << 10;
const MAX_SHORT_BYTES: usize = 512;

thread_local! {
    static SPARE: Cell<(Writer, BytesMut)> = Cell::default();
}

/// Encodes a message of about `capacity` bytes. A record that stays in memory has no estimate, and gets its own buffer.
pub(super) fn encode(capacity: usize, write: impl FnOnce(&mut Writer)) -> Bytes {
    if !(1..=MAX_SHORT_BYTES).contains(&capacity) {
        let mut out = Writer::with_capacity(capacity);
        write(&mut out);
        return out.into_bytes();
    }
    let (mut out, mut slab) = SPARE.try_with(Cell::take).unwrap_or_default();
    write(&mut out);
    let bytes = if out.as_slice().len() > MAX_SHORT_BYTES {
        std::mem::take(&mut out).into_bytes()
    } else {
        if !slab.try_reclaim(out.as_slice().len()) {
            slab = BytesMut::with_capacity(SLAB_BYTES);
        }
        slab.extend_from_slice(out.as_slice());
        reset_writer(&mut out, 2 * MAX_SHORT_BYTES);
        slab.split().freeze()
    };
    // This fails only while the thread ends.
    let _ = SPARE.try_with(|it| it.set((out, slab)));
    bytes
}
