//! Validates the settings of the Redis front end.

use std::net::SocketAddr;

use kvdb::DatabaseName;

use super::faults::Faults;
use super::resolve::check_exposure;
use super::schema::Settings;

/// As in Redis. A subscription to all keyspace channels takes one watch for each.
const MAX_DATABASES: usize = 16;

#[derive(Debug, Clone)]
pub(crate) struct RedisConfig {
    pub(crate) listen: SocketAddr,
    /// By their numbers in `SELECT`. Never empty.
    pub(crate) databases: Vec<DatabaseName>,
    pub(crate) local_conditions: bool,
}

pub(super) fn resolve(settings: &Settings, faults: &mut Faults) -> Option<RedisConfig> {
    let redis = &settings.redis;
    let databases = faults.parse_all(&redis.databases, "not a database name");
    let count = redis.databases.get().len();
    if !(1..=MAX_DATABASES).contains(&count) {
        faults.add(
            &redis.databases,
            count,
            format!("must list 1 to {MAX_DATABASES} databases"),
        );
    }
    let wanted = "must be an IP address and a port, such as 127.0.0.1:6379";
    let listen = redis
        .listen
        .given
        .as_ref()
        .filter(|text| !text.is_empty())?;
    let listen = faults.parse(&redis.listen, listen, wanted)?;
    check_exposure(&settings.http, &redis.listen, listen, faults);
    Some(RedisConfig {
        listen,
        databases,
        local_conditions: redis.local_conditions.get(),
    })
}
