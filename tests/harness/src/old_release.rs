//! The release from which the upgrade tests start.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crate::program;

/// The `kvdb` binary that the variable `KVDB_OLD_BINARY` names.
pub struct OldRelease {
    program: PathBuf,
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
        Self { program: path }
    }

    pub fn program(&self) -> &Path {
        &self.program
    }
}
