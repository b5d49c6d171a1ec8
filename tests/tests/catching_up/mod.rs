//! What a first copy or a catch-up costs in traffic and disk space, and that it finishes on slow links.
//!
//! Every node has default settings and its own network namespace, so these tests need Linux, root and curl. Traffic is counted in
//! IP bytes on the receiver's link, in both directions. Run with `--nocapture` to see the measurements, and set `KVDB_TEST_FULL`
//! for the full sizes.

mod disk;
mod files;
mod lan;
mod readings;
mod slow_links;
mod traffic;

/// Collects measurements, so that a test prints all of them before it fails.
#[derive(Default)]
#[must_use]
struct Limits {
    exceeded: Vec<String>,
}

impl Limits {
    fn measure(&mut self, what: &str, bytes: u64, limit: u64) {
        let line = format!("{what}: {bytes} bytes (limit {limit})");
        println!("{line}");
        if bytes > limit {
            self.exceeded.push(line);
        }
    }

    #[track_caller]
    fn check(self) {
        assert!(self.exceeded.is_empty(), "{:#?}", self.exceeded);
    }
}

#[track_caller]
fn assert_at_most(what: &str, bytes: u64, limit: u64) {
    let mut limits = Limits::default();
    limits.measure(what, bytes, limit);
    limits.check();
}
