//! Stepwise migration of older on-disk formats.

use std::path::Path;

use super::directory::{Directory, STORE_FORMAT, Stage};
use super::error::{StoreError, StoreOpenError};
use super::rocks::Inner;

/// A step from one format to the next.
pub(super) struct Migration {
    /// The format that the step migrates from. The result is the next format.
    pub(super) from: u32,
    /// A description of the change, for the log.
    pub(super) what: &'static str,
    /// Performs the step. It must be safe to run again after a crash has interrupted it.
    pub(super) run: fn(&Inner) -> Result<(), StoreError>,
}

/// All steps, one for each older format that this program can still open.
pub(super) const MIGRATIONS: &[Migration] = &[
    additive(1),
    additive(2),
    additive(3),
    additive(4),
    additive(5),
    additive(6),
    additive(7),
];

const fn additive(from: u32) -> Migration {
    Migration {
        from,
        what: "no record changes; older releases can no longer open the store",
        run: |_| Ok(()),
    }
}

/// The steps from the format `found` to the current one. Changes nothing.
///
/// # Errors
/// There is no migration path from that format.
pub(super) fn steps(
    path: &Path,
    found: u32,
    known: &'static [Migration],
) -> Result<Vec<&'static Migration>, StoreOpenError> {
    let step = |from| known.iter().find(|step| step.from == from);
    let way: Option<Vec<_>> = (found..STORE_FORMAT).map(step).collect();
    way.ok_or_else(|| StoreOpenError::OlderFormat {
        path: path.to_owned(),
        found,
        known: STORE_FORMAT,
    })
}

/// Runs the steps. Each is synced before the format file is updated.
///
/// # Errors
/// A step failed. The store keeps the format of the last successful step, and the next open resumes from there.
pub(super) fn migrate(
    inner: &Inner,
    directory: &Directory,
    steps: &[&Migration],
    stage: Stage,
) -> Result<(), StoreOpenError> {
    for step in steps {
        let failed = |source| StoreOpenError::Migration {
            path: directory.path().to_owned(),
            from: step.from,
            source,
        };
        tracing::info!(
            from = step.from,
            to = step.from + 1,
            what = step.what,
            "migrating the store to a newer format"
        );
        (step.run)(inner)
            .and_then(|()| inner.sync())
            .map_err(failed)?;
        directory.set_format(step.from + 1, stage)?;
    }
    Ok(())
}
