//! The release from which the upgrade tests start.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crate::{command, program, stdout};

/// The `kvdb` binary that the variable `KVDB_OLD_BINARY` names.
pub struct OldRelease {
    program: PathBuf,
    major: u32,
    minor: u32,
}

impl OldRelease {
    /// Panics without that variable, because an upgrade from this build to itself would pass without testing anything.
    pub fn get() -> &'static Self {
        static RELEASE: LazyLock<OldRelease> = LazyLock::new(OldRelease::from_env);
        &RELEASE
    }

    fn from_env() -> Self {
        let path = std::env::var_os("KVDB_OLD_BINARY").map(PathBuf::from);
        let path = path.filter(|path| path.is_absolute() && path.is_file()).expect(
            "KVDB_OLD_BINARY must be the absolute path of a release's kvdb; run: export KVDB_OLD_BINARY=$(scripts/compat.sh binary)",
        );
        assert_ne!(
            path,
            program(),
            "KVDB_OLD_BINARY names the build under test"
        );
        let version = stdout(command(&path).arg("--version"));
        let mut numbers = version.trim_start_matches("kvdb ").split('.');
        let mut number = || numbers.next().unwrap().parse().expect(&version);
        Self {
            program: path,
            major: number(),
            minor: number(),
        }
    }

    pub fn program(&self) -> &Path {
        &self.program
    }

    pub fn is_before(&self, major: u32, minor: u32) -> bool {
        (self.major, self.minor) < (major, minor)
    }
}
