//! Orders the jobs that write, at the holder that decides the database's conditional writes. See `docs/design/agreement.md`.
//!
//! Imports run from `router` and `host` through `link` and `sequencer` to `message` and `pending_job`.

mod host;
mod link;
mod message;
mod pending_job;
mod router;
mod sequencer;

pub(crate) use router::Router;
