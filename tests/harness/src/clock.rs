//! Wrong clocks on Linux: preloads `tests/c/clock.c` and controls it through a shared file.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use crate::{Node, compile_c};

pub struct Clock(File);

impl Clock {
    /// Controls a node's clocks from its next start on. Call it after [`crate::disk::Disk::under`] to use both.
    pub fn of(node: &mut Node) -> Self {
        let flags = ["-shared", "-fPIC"];
        let library = compile_c("faulty-clock", include_str!("../../c/clock.c"), &flags);
        let control = node.path("clock");
        std::fs::write(&control, [0; 16]).unwrap();
        let preloads = node.env.entry("LD_PRELOAD").or_default();
        preloads.push(" ");
        preloads.push(library);
        node.set("FAULTY_CLOCK_CONTROL", &control);
        Self(File::options().write(true).open(control).unwrap())
    }

    /// Sets the error of the wall clock.
    pub fn set_ahead(&self, ms: i64) {
        self.0.write_all_at(&ms.to_ne_bytes(), 0).unwrap();
    }

    /// Makes the stopped node with this data directory believe that its machine has restarted.
    pub fn reboot(data: &std::path::Path) {
        let path = data.join("fleet-time");
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
        let saved = std::fs::read_to_string(&path).unwrap();
        std::fs::write(path, saved.replace(boot.trim(), "earlier")).unwrap();
    }

    /// Makes a stopped node forget the fleet's time, so that a later system clock lets hours pass.
    pub fn forget_time(node: &Node) {
        std::fs::remove_file(node.path("data/fleet-time")).ok();
    }

    /// Hides a pause from the monotonic clock, as a suspend does.
    pub fn hide(&self, pause: Duration) {
        let ms = i64::try_from(pause.as_millis()).unwrap();
        self.0.write_all_at(&ms.to_ne_bytes(), 8).unwrap();
    }
}
