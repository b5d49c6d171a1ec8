//! What the connections of a Redis server share.

use std::sync::Arc;

use super::data::HotKeys;
use super::scan::Cursors;
use crate::config::RedisConfig;
use crate::service::Service;

pub(super) struct Shared {
    pub(super) service: Arc<Service>,
    pub(super) config: RedisConfig,
    pub(super) cursors: Cursors,
    pub(super) hot_keys: HotKeys,
}
