//! Lets drivers reuse buffers. No part of the API: any release may change it.

use crdt::codec::cbor::Writer;

use super::machine::{NetMachine, Output};
use super::wire::Frame;

/// A larger list of outputs is freed after its use.
const MAX_RECYCLED_ITEMS: usize = 1_024;

/// Gives a drained list of outputs back to the state machine that returned it.
pub fn recycle<T>(current: &mut Vec<T>, drained: Vec<T>) {
    if current.capacity() == 0 && drained.is_empty() && drained.capacity() <= MAX_RECYCLED_ITEMS {
        *current = drained;
    }
}

/// As [`recycle`], for the result of [`NetMachine::handle`].
pub fn recycle_outputs<R>(machine: &mut NetMachine<R>, drained: Vec<Output<R>>) {
    recycle(&mut machine.out, drained);
}

/// Appends the bytes of [`Frame::encode`].
pub fn write_frame(frame: &Frame, writer: &mut Writer) {
    frame.write(writer);
}
