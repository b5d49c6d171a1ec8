//! Help pages: the command list grouped by task, and each command's notes and examples.

use clap::Command;

/// The commands that a new user needs, in that order.
const COMMON: &str = "peer put get ls rm share subscribe subscribers conflicts resolve status up";

/// The other commands, by task.
const GROUPS: &[(&str, &str)] = &[
    ("Read", "watch tree count history siblings"),
    ("Write", "file batch touch counter lock purge wait"),
    ("Sharing", "tickets pause unsubscribe peers relay"),
    ("Fleet", "invite members replicas placement drain fleet"),
    ("Databases", "db databases drop heads dag"),
    ("Backup", "trash undo backup restore export import"),
    ("Maintenance", "verify compact quarantine salvage"),
    ("Setup", "init run token console completions man"),
    ("Testing", "lint test-cluster"),
];

/// The settings that every command which starts a node shows. `kvdb run --help` and the man pages show all.
const COMMON_SETTINGS: &[&str] = &[
    "data_dir",
    "databases",
    "log",
    "http.listen",
    "redis.listen",
    "p2p.listen",
    "p2p.advertise",
    "fleet.name",
];
const JOIN_SETTINGS: &[&str] = &[
    "fleet.join",
    "fleet.join_file",
    "fleet.secret_file",
    "fleet.seeds",
    "fleet.expect",
    "fleet.zone",
];

/// Lays out the pages of `--help`.
pub(super) fn pages(root: Command) -> Command {
    grouped(root.mut_subcommands(page))
}

/// Puts a command's notes and examples before its options, and hides the settings that few users need.
fn page(command: Command) -> Command {
    let command = command
        .help_template("{about}\n\n{usage-heading} {usage}{after-help}\n\n{all-args}")
        .mut_subcommands(page);
    let shown = match command.get_name() {
        "up" => [COMMON_SETTINGS, JOIN_SETTINGS].concat(),
        "peer" => [
            COMMON_SETTINGS,
            &["http.private", "p2p.relay_address", "p2p.upnp"],
        ]
        .concat(),
        "move" => vec!["data_dir", "store.directories"],
        _ => return command,
    };
    command.mut_args(|flag| {
        // Of these commands' flags, only the settings have a heading.
        if flag.get_help_heading().is_some() && !shown.contains(&flag.get_id().as_str()) {
            flag.hide(true)
        } else {
            flag
        }
    })
}

/// Replaces the flat command list with [`COMMON`] and [`GROUPS`]. Clap itself supports only one heading for subcommands.
fn grouped(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root
        .get_subcommands()
        .map(|command| command.get_name().len())
        .max()
        .unwrap_or(0);
    let mut lines = vec!["{about}\n\n{usage-heading} {usage}".to_owned()];
    lines.push(format!("\n{header}Common commands:{header:#}"));
    for command in COMMON.split(' ').filter_map(|it| root.find_subcommand(it)) {
        let name = command.get_name();
        let summary = super::output::or(command.get_about(), "");
        lines.push(format!("  {literal}{name:width$}{literal:#}  {summary}"));
    }
    lines.push(format!("\n{header}More commands:{header:#}"));
    for (task, names) in GROUPS {
        lines.push(format!(
            "  {task:width$}  {literal}{}{literal:#}",
            names.replace(' ', ", ")
        ));
    }
    lines.push(format!(
        "\n{header}Options:{header:#}\n{{options}}{{after-help}}"
    ));
    root.help_template(lines.join("\n"))
}

pub(super) const ROOT: &str = "\
Examples:
  kvdb peer   # or `kvdb up` for a fleet; then, in another terminal:
  kvdb put /rack/7 up
  kvdb get /rack/7
  kvdb ls /rack

Select a node and database with --server, --db and --token, before or after the command,
or with KVDB_SERVER, KVDB_DB and KVDB_TOKEN.
`kvdb help COMMAND` describes a command and its options.

Exit codes:
  0  success
  1  not found, condition failed, or corruption found
  2  invalid input
  3  unavailable; retry
  4  the write may exist; retry with the same --request id";

pub(super) const PEER: &str = "\
The data directory defaults to $XDG_DATA_HOME/kvdb or ~/.local/share/kvdb, and on Windows to %LOCALAPPDATA%\\kvdb.
It takes all the settings that `kvdb run --help` lists.
Of the fleet settings, only the name applies.

The peer serves only you and root, until you create a token for others with `kvdb token create`.

Several peers on one host each need their own --data-dir. If a port that you have not set is in use,
the peer takes another one, and keeps it. The CLI calls the peer of the default directory, or of KVDB_DATA_DIR.

Examples:
  kvdb peer    # then, in another terminal: kvdb share notes
  kvdb peer --name b --data-dir b --http-listen 127.0.0.1:7080 --p2p-listen /ip4/0.0.0.0/tcp/7081";

pub(super) const UP: &str = "\
The data directory defaults to $XDG_DATA_HOME/kvdb or ~/.local/share/kvdb, and on Windows to %LOCALAPPDATA%\\kvdb.
Once it belongs to a fleet, the same command restarts the node.
It takes all the settings that `kvdb run --help` lists.

Examples:
  kvdb up                              # first machine
  KVDB_FLEET_JOIN=INVITATION kvdb up   # other machines, after `kvdb invite`
  kvdb up --fleet-secret-file secret --fleet-seeds kv1,kv2,kv3 --fleet-expect 3";

pub(super) const RUN: &str = "\
Flags override KVDB_ environment variables, which override the configuration file.
The file that `kvdb init` writes lists each setting's default and range.
Most users need `kvdb peer`, or `kvdb up` for a fleet.
This node is standalone, unless its settings or its data directory name a fleet.

Examples:
  kvdb run --data-dir data --p2p-enabled false
  kvdb run --data-dir data --p2p-network-key-file key --p2p-bootstrap /ip4/10.0.0.2/tcp/7071";

pub(super) const PUT: &str = "\
Examples:
  kvdb put /rack/7 up
  kvdb put /images/logo --file logo.png
  kvdb put /jobs/42/owner worker-1 --if-absent --ttl 90s";

pub(super) const GET: &str = "\
Examples:
  kvdb get /rack/7
  kvdb get /rack/7 --json    # includes the dot for --if-match
  kvdb get /rack/7 --stale   # works without a quorum";

pub(super) const LS: &str = "\
A prefix matches whole path segments, here and in `watch` and `export`.

Examples, given the keys /foo, /foo/1, /foobar and /foo-1:
  kvdb ls /foo          # only /foo/1
  kvdb ls /foo/         # only /foo/1
  kvdb ls /fo           # nothing
  kvdb ls               # /foo /foo-1 /foo/1 /foobar, in byte order
  kvdb ls --delimiter   # /foo /foo-1 /foo/ /foobar
  kvdb ls --values      # each key with its value
  kvdb ls --data-dir data   # the keys of a stopped node";

pub(super) const WATCH: &str = "\
Prints `put KEY DOT` or `delete KEY`, and `listed` at the end of a listing. A terminal shows the value
instead of the dot. Changes to one key may be coalesced. An expired value appears as deleted.

After a disconnection the watch resumes where it stopped. If that history is gone, it prints
`reset` and lists all keys again: discard the earlier output.

A `*` in --db follows every matching database, also those created later. Each line then starts with
the database. `reset` begins each listing of one database, and `dropped` reports its removal.
--cursors records what was printed, so append to a file: a pipe loses its contents if the reader dies.

Examples:
  kvdb watch /rack           # /rack/7, but not /rack itself
  kvdb watch --key /rack/7
  kvdb watch /rack --list --json
  kvdb watch --db 'sales-*' --list --cursors sales.json >> sales.log";

pub(super) const BATCH: &str = r#"Each line is {"put": key, "value": text} or {"delete": key}, with these optional fields:
  put only   "encoding": "base64", "ttl_ms": n, "expires_ms": n, "keep_ttl": true
  both       "if_absent": true, "if_match": dot, "seen": [dot, ...]
A JSON array of ops works too. If any condition fails, nothing is written and the exit code is 1.

Example:
  kvdb batch ops.ndjson"#;

pub(super) const WAIT: &str = "\
On an edge replica, it waits until the fleet has confirmed the write, or without a dot the writes
to all databases. On a standalone peer without a dot, it waits until --db, or else each shared database,
has caught up, and until another writer has this node's writes or, with none connected, the connected readers have.
So `kvdb wait --db notes --wait 10m && poweroff` stops a machine only after it has synced.

--holders counts this node and connected peers that have the database open and report the write
on disk. Unlike a fleet's write barrier, it does not guarantee that they keep the write.

Example, run against an up-to-date node to wait for a new peer:
  kvdb wait --peer PEER --wait 1m";

pub(super) const DB: &str = "\
Examples:
  kvdb db create inventory
  kvdb db holders inventory 3 --durability 'require(2)'";

pub(super) const MOVE: &str =
    "Give it the node's configuration. It takes all the settings that `kvdb run --help` lists.";

pub(super) const MEMBERS: &str = "\
Example, replacing a running member:
  kvdb members add NEW_PEER            # then start the new node
  kvdb members forget OLD_PEER --yes   # drains it first; then stop the old node";

pub(super) const CAN_STOP: &str = "\
Exit code 0 means yes. Exit code 3 means no, and the message gives the reason. The check reserves
nothing, so stop one member at a time.

Example, before restarting node-2:
  kvdb members can-stop node-2 --wait 10m";

pub(super) const FORGET: &str = "\
A running member is drained first, and the command waits for that. If you interrupt it, the removal
continues; `kvdb members add` then cancels it.

A member that does not respond must really be stopped, not just cut off. A fleet that is left with
one member confirms default writes on one disk.";

pub(super) const BACKUP: &str = "\
Backups are incremental. They contain the node's private identity key and the kvdb.toml of its data
directory, so keep them secret. A backup that contains corrupt data is kept, and exits 1.
A restored node gets a new identity unless --keep-identity is given. To move a peer to a new machine,
pass that flag: a new identity needs a new ticket for each shared database.

To restore a fleet, restore every member with --keep-identity and start it. If members or their backups
are missing, run `kvdb fleet recover`.

Examples:
  kvdb backup /backups
  kvdb backup verify /backups
  kvdb export /rack --backup /backups   # to import deleted keys again
  kvdb restore /backups restored --keep-identity   # only if the original node is gone
  kvdb up --data-dir restored                      # or `kvdb peer`, for a standalone peer";

pub(super) const IMPORT: &str = r#"JSON records look like {"key": "/a", "value": "x"}. A table needs the columns key and value.
An import reports what it skips, and is safe to repeat. It overwrites existing keys, except from an
export or a salvage file: it then skips the keys that have another value now, and exits with 1.

Examples:
  kvdb import settings.csv --dry-run
  kvdb import .env --prefix /app
  kvdb import config.yaml --flatten
  kvdb import ./config --prefix /config
  kvdb import rack.ndjson --overwrite
  consul kv export | kvdb import
  etcdctl get '' --prefix -w json | kvdb import"#;

pub(super) const EXPORT: &str = r#"Each line is {"key": "/a", "encoding": "utf8" or "base64", "value": "..."}.
A value with a TTL also has "expires_ms". An export ends with {"end": {"count": n}}.
A key in conflict also has "siblings", with all its values. The first line also has "kvdb_export".

Examples:
  kvdb export /rack > rack.ndjson
  kvdb import rack.ndjson --db inventory"#;

pub(super) const TEST_CLUSTER: &str = "\
The nodes run in this process, on loopback ports, and are numbered from 0. The first line of output
is `ready TOKEN URL...`, with the clients' token and each node's URL. Each line of input is then one
command, and gets the response `ok` or `error MESSAGE`:

  kill 0           break node 0's connections and stop it; its store closes normally
  restart 0        start a killed node with its data, identity and URL
  cut 0 1,2        break the links between node 0 and nodes 1 and 2; clients still reach all three
  heal             end all cuts, and reconnect the nodes
  wait-converged   wait until linked nodes have the same values

`stop`, or the end of the input, stops the nodes and deletes their data.

Examples:
  kvdb test-cluster --peers 2
  kvdb test-cluster --members 3 --db inventory";

pub(super) const VERIFY: &str = "\
Examples:
  kvdb verify
  kvdb verify --data-dir data              # check a stopped node
  kvdb verify --db inventory --from PEER   # compare two replicas";

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::args::Cli;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = Cli::command();
        let mut commands: Vec<_> = root
            .get_subcommands()
            .filter(|it| !it.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut listed: Vec<_> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.split(' '))
            .chain(COMMON.split(' '))
            .collect();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
    }
}
