//! Lets the short messages of a thread share one allocation. A separate buffer would cost two allocations per message.

use std::cell::Cell;

use bytes::{Bytes, BytesMut};

use super::Writer;

/// The size of the shared allocation, and so the most memory that one short message can keep alive.
const SLAB_BYTES: usize = 2 << 10;
const MAX_SHORT_BYTES: usize = 512;

thread_local! {
    static SPARE: Cell<(Writer, BytesMut)> = Cell::default();
}

/// Encodes a message of about `capacity` bytes. With a `capacity` of 0 it gets its own buffer, which suits a record that stays in memory.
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
        out.reset(2 * MAX_SHORT_BYTES);
        slab.split().freeze()
    };
    // This fails only while the thread ends.
    let _ = SPARE.try_with(|it| it.set((out, slab)));
    bytes
}
