//! The service registry example.

#[path = "../../../client/examples/registry.rs"]
#[expect(dead_code, reason = "the example's main function")]
mod example;

use std::sync::mpsc::channel;
use std::time::Duration;

use super::{Result, start};
use example::Service;

#[test]
fn discovery_follows_registration_and_expiry_across_a_node_failure() -> Result {
    let (mut cluster, db) = start()?;
    let service = Service::new(&db, "web");
    let hour = Duration::from_secs(3_600);
    service.register("rack/a", "one", hour)?;
    Service::new(&db, "web2").register("other", "none", hour)?;
    let mut discovery = Service::new(&db, "WEB").discover();
    let (sender, updates) = channel();
    let watcher = std::thread::spawn(move || -> Result {
        loop {
            let instances = discovery.update()?;
            sender.send(format!("{instances:?}"))?;
            if instances.is_empty() {
                return Ok(());
            }
        }
    });
    let expect =
        |state: &str| while updates.recv_timeout(Duration::from_secs(60)).expect(state) != state {};
    expect(r#"{"rack/a": "one"}"#);
    cluster.kill(0)?;
    service.register("b", "two", hour)?;
    expect(r#"{"b": "two", "rack/a": "one"}"#);
    service.register("rack/a", "one", Duration::from_millis(100))?;
    expect(r#"{"b": "two"}"#);
    service.deregister("b")?;
    expect("{}");
    watcher.join().unwrap()
}
