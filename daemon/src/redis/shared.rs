//! What the connections of a Redis server share.

use std::sync::Arc;

use super::order::Router;
use super::scan::Cursors;
use super::script::{cache::Scripts, doubts::Doubts, log::StopLog};
use crate::config::RedisConfig;
use crate::service::Service;

pub(super) struct Shared {
    pub(super) service: Arc<Service>,
    pub(super) config: RedisConfig,
    pub(super) cursors: Cursors,
    pub(super) scripts: Scripts,
    pub(super) doubts: Doubts,
    pub(super) stops: StopLog,
    pub(super) router: Arc<Router>,
}
