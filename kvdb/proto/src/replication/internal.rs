//! Lets drivers reuse buffers. No part of the API: any release may change it.

use crdt::codec::cbor::Writer;
use crdt::{DatabaseId, VersionVector};

use super::machine::{NetMachine, Output};
use super::wire::Frame;
use crate::PeerId;

/// Gives a drained list of outputs back to the state machine that returned it.
pub fn recycle<T>(current: &mut Vec<T>, drained: Vec<T>) {
    if current.capacity() == 0 {
        *current = crdt::internal::emptied(drained);
    }
}

/// As [`recycle`], for the result of [`NetMachine::handle`].
pub fn recycle_outputs<R>(machine: &mut NetMachine<R>, drained: Vec<Output<R>>) {
    recycle(&mut machine.out, drained);
}

/// As [`NetMachine::durable`], in an empty list.
pub fn durable_into<R>(
    machine: &NetMachine<R>,
    database: &DatabaseId,
    spare: Vec<(PeerId, VersionVector)>,
) -> Vec<(PeerId, VersionVector)> {
    machine.durable_into(database, spare)
}

/// Appends the bytes of [`Frame::encode`].
pub fn write_frame(frame: &Frame, writer: &mut Writer) {
    crate::codec::Messages::append(frame, writer);
}
