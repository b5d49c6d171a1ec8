//! Validates the settings with which a node founds, joins or forms a fleet.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use hoarder::join::{Bootstrap, Enrollment, FleetSecret, Formation};

use super::faults::Faults;
use super::resolve::HIDDEN;
use super::schema::{Fleet, Settings};
use super::setting::Setting;

const MAX_SECRET_FILE_BYTES: usize = 64 << 10;

/// What a node becomes if no setting names a fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// A standalone node.
    Run,
    /// A standalone node with defaults for a personal device. It refuses to be part of a fleet.
    Peer,
    /// The founder of a private fleet, unless it has standalone peers.
    Up,
    /// The founder of a private fleet in any case.
    UpLeavingPeers,
}

impl Settings {
    /// Falls back to `kvdb` in the user's data directory.
    pub(crate) fn with_default_data_dir(mut self) -> Self {
        let given = &mut self.node.data_dir.given;
        *given = given.take().or_else(kvdb_client::local::default_directory);
        self
    }
}

/// Refuses the settings and the directory of a fleet for `kvdb peer`, which uses only the name.
pub(super) fn check_peer(settings: &Settings, faults: &mut Faults) {
    for setting in settings.all().into_iter().filter(|it| it.is_given()) {
        let key = setting.spec().key;
        if key.starts_with("fleet.") && key != "fleet.name" {
            let problem = "`kvdb peer` runs no fleet; remove the setting, or use `kvdb up`";
            faults.add_key(key, "(set)", problem);
        }
    }
    let directory = settings.node.data_dir.get();
    let owner = if hoarder::Replica::is_enrolled(&directory) {
        "an edge replica"
    } else if Enrollment::exists(&directory) || directory.join("fleet.state").exists() {
        "a fleet member"
    } else {
        return;
    };
    let problem = format!(
        "belongs to {owner}; start that with `kvdb up`, or give `kvdb peer` another --data-dir"
    );
    faults.add(&settings.node.data_dir, directory.display(), problem);
}

/// Returns `None` for a standalone node or a fleet with a configured member list.
pub(super) fn resolve(
    settings: &Settings,
    mode: Mode,
    faults: &mut Faults,
    warnings: &mut Vec<String>,
) -> Option<Bootstrap> {
    let fleet = &settings.fleet;
    let joins = fleet.join.given.is_some() || fleet.join_file.given.is_some();
    let forms = has_secret(fleet) || !fleet.seeds.get().is_empty() || fleet.expect.given.is_some();
    let listed = !fleet.members.get().is_empty() || fleet.single.get();
    if u8::from(joins) + u8::from(forms) + u8::from(listed) > 1 {
        let setting = if joins { &fleet.join } else { &fleet.secret };
        let problem = "set only one of fleet.join, fleet.secret, fleet.members and fleet.single";
        faults.add(setting, HIDDEN, problem);
    }
    let directory = settings.node.data_dir.get();
    let enrolled = Enrollment::exists(&directory) || hoarder::Replica::is_enrolled(&directory);
    // A token or secret is needed only for the first start.
    let mut later = Faults::default();
    let unusable = if enrolled { &mut later } else { &mut *faults };
    let requested = if joins {
        secret(&fleet.join, &fleet.join_file, unusable).map(Bootstrap::Join)
    } else if forms {
        let secret = secret(&fleet.secret, &fleet.secret_file, unusable);
        formation(fleet, secret, faults).map(Bootstrap::Form)
    } else {
        None
    };
    // Deleting a used token file is routine.
    if let Err(error) = later.finish()
        && fleet
            .join_file
            .given
            .as_ref()
            .is_none_or(|file| file.exists())
    {
        let effect = if joins {
            ""
        } else {
            ", so it admits no new nodes"
        };
        warnings.push(format!(
            "{error}; this node has joined already and starts without it{effect}"
        ));
    }
    // `run` restarts a member or an edge replica in its fleet.
    let restarts = enrolled && settings.p2p.enabled.get();
    let applies = !listed && (mode != Mode::Run || joins || forms || restarts);
    applies.then(|| requested.unwrap_or(Bootstrap::Found))
}

/// Whether the node is an edge replica, or is about to become one.
pub(super) fn is_replica(bootstrap: Option<&Bootstrap>, directory: &Path) -> bool {
    matches!(bootstrap, Some(Bootstrap::Join(token)) if token.replica)
        || hoarder::Replica::is_enrolled(directory)
}

fn has_secret(fleet: &Fleet) -> bool {
    fleet.secret.given.is_some() || fleet.secret_file.given.is_some()
}

fn formation(fleet: &Fleet, secret: Option<FleetSecret>, faults: &mut Faults) -> Option<Formation> {
    let unset = "(not set)";
    let problem = "required to form a fleet from a shared secret";
    if !has_secret(fleet) {
        faults.add(&fleet.secret, unset, problem);
    }
    if fleet.seeds.get().is_empty() {
        faults.add(&fleet.seeds, unset, problem);
    }
    if fleet.expect.given.is_none() {
        faults.add(&fleet.expect, unset, problem);
    }
    Some(Formation {
        seeds: faults.parse_all(&fleet.seeds, "not an address"),
        expect: fleet.expect.given.map(|_| faults.count(&fleet.expect))?,
        secret: secret?,
    })
}

/// Parses a value that is given directly or in a file, and keeps it out of errors.
fn secret<T: FromStr<Err: Display>>(
    value: &Setting<String>,
    file: &Setting<PathBuf>,
    faults: &mut Faults,
) -> Option<T> {
    let parse = |text: &str| text.trim().parse::<T>().map_err(|error| error.to_string());
    let Some(path) = &file.given else {
        let parsed = parse(value.given.as_ref()?);
        return parsed
            .map_err(|error| faults.add(value, HIDDEN, error))
            .ok();
    };
    let parsed = match read(path) {
        _ if value.given.is_some() => {
            Err(format!("conflicts with {}; set only one", value.spec.key))
        }
        Ok(text) => parse(text.trim_start_matches('\u{feff}')),
        Err(error) => Err(format!("cannot be read ({error})")),
    };
    parsed
        .map_err(|error| faults.add(file, path.display(), error))
        .ok()
}

fn read(path: &Path) -> io::Result<String> {
    let text = io::read_to_string(File::open(path)?.take(MAX_SECRET_FILE_BYTES as u64 + 1))?;
    if text.len() > MAX_SECRET_FILE_BYTES {
        return Err(io::Error::other(format!(
            "longer than {MAX_SECRET_FILE_BYTES} bytes"
        )));
    }
    Ok(text)
}
