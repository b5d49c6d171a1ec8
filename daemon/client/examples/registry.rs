//! A service registry with TTLs and a watch.
//!
//! Each instance writes only `/services/<service>/<instance>`, so registrations never overwrite each other. An instance
//! that stops renewing its entry expires.

use std::collections::BTreeMap;
use std::time::Duration;

use kvdb_client::{Client, Database, KeyBuilder, Watch, WatchEvent, WriteOptions};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Addresses by instance name.
pub(crate) type Instances = BTreeMap<String, String>;

pub(crate) struct Service {
    db: Database,
    path: KeyBuilder,
}

impl Service {
    pub(crate) fn new(db: &Database, name: &str) -> Self {
        Self {
            db: db.clone(),
            path: KeyBuilder::new("services").folded(name),
        }
    }

    /// Registers or renews an instance. Call it about three times per `ttl`.
    pub(crate) fn register(&self, instance: &str, address: &str, ttl: Duration) -> Result<()> {
        let options = WriteOptions {
            ttl: Some(ttl),
            ..WriteOptions::default()
        };
        let key = self.path.segment(instance).key()?;
        self.db.put(&key, address.as_bytes(), &options)?;
        Ok(())
    }

    /// A renewal that is still in flight can restore the entry, but only for one TTL.
    pub(crate) fn deregister(&self, instance: &str) -> Result<()> {
        let key = self.path.segment(instance).key()?;
        self.db.delete(&key, &WriteOptions::default())?;
        Ok(())
    }

    pub(crate) fn discover(&self) -> Discovery {
        Discovery {
            watch: self.db.watch(self.path.as_str(), "list", false),
            path: self.path.clone(),
            instances: Instances::new(),
            listed: false,
        }
    }
}

/// A local copy of a service's instances. The watch fails over by itself.
pub(crate) struct Discovery {
    watch: Watch,
    path: KeyBuilder,
    instances: Instances,
    listed: bool,
}

impl Discovery {
    /// Returns the current instances first, then blocks until the next update. Never returns a partial listing.
    pub(crate) fn update(&mut self) -> Result<&Instances> {
        loop {
            let event = self.watch.next()?;
            match &event {
                WatchEvent::BrokeOff { .. } => continue,
                WatchEvent::Reset { .. } => {
                    self.instances.clear();
                    self.listed = false;
                }
                WatchEvent::Event { kind, .. } => self.listed |= kind == "listed",
            }
            if let Some(record) = event.record()
                && let Some([name]) = record.key.as_ref().and_then(|key| self.path.decode(key))
            {
                match record.entry() {
                    Some(entry) => self.instances.insert(name, String::from_utf8(entry.value)?),
                    None => self.instances.remove(&name),
                };
            }
            if self.listed {
                return Ok(&self.instances);
            }
        }
    }
}

fn main() -> Result<()> {
    let client = Client::new(std::env::args().skip(1))?.with_retries(Duration::from_secs(30));
    let service = Service::new(&client.database(&"default".parse()?), "web");
    service.register("a", "10.0.0.1:80", Duration::from_secs(60))?;
    service.register("b", "10.0.0.2:80", Duration::from_secs(2))?;
    let mut discovery = service.discover();
    println!("registered: {:?}", discovery.update()?);
    service.deregister("a")?;
    while !discovery.update()?.is_empty() {}
    println!("a deregistered and b expired");
    Ok(())
}
