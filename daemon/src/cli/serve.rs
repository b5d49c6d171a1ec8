//! `init`, `peer`, `up` and `run`.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ffi::OsString;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, CommandFactory as _, FromArgMatches as _};
use hoarder::join::{Bootstrap, Enrollment, JoinError};
use kvdb::Node;
use kvdb_platform::errors::Cause;
use kvdb_platform::service::State;
use kvdb_platform::signals::ReloadSignals;

use super::args::Cli;
use super::failure::{Exit, Failure};
use super::output::{escape, note, print, print_bytes};
use super::owner::StopRequests;
use super::owners::{Role, Share};
use super::reload::Reloader;
use super::{attach, transfers, welcome};
use crate::config::{DaemonConfig, Mode, Settings, default_file};
use crate::logging::{self, Queue};
use crate::run::{self, Daemon, StartError};

/// How long a node that waits for its fleet holds up the units after it.
const BOOT_TIMEOUT: Duration = Duration::from_secs(30);

const CANNOT_SHARE: &str = "other processes cannot attach to this peer";

#[derive(Args)]
pub(super) struct InitArgs {
    /// Directory for the node's data and identity
    #[arg(long, env = "KVDB_DATA_DIR")]
    data_dir: PathBuf,
    /// The configuration file to write [default: kvdb.toml in the data directory]
    #[arg(long, env = "KVDB_CONFIG")]
    config: Option<PathBuf>,
    /// Give a copy of another node's directory its own identity, and keep its data and configuration
    #[arg(long)]
    new_identity: bool,
}

#[derive(Args)]
pub(super) struct UpArgs {
    /// Found or join a fleet even if the data directory has standalone peers; the fleet gets its databases, and the peers no longer sync with it
    #[arg(long)]
    leave_peers: bool,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Args, Clone)]
pub(super) struct RunArgs {
    /// The configuration file [default: kvdb.toml in the data directory, if present]
    #[arg(long, env = "KVDB_CONFIG")]
    pub(super) config: Option<PathBuf>,
    /// Only validate the configuration
    #[arg(long)]
    pub(super) check: bool,
    /// Stop only when standard input has a byte, and die when it ends; for the clients that start a node
    #[arg(long, hide = true)]
    pub(super) owned_by_stdin: bool,
    /// Settings in the format of kvdb.toml, which may contain secrets; for the clients that start a node
    #[arg(long, hide = true, env = "KVDB_OWNER_SETTINGS", hide_env_values = true)]
    pub(super) owner_settings: Option<String>,
    /// Share the node with the owner's other processes, and give them this token of http.tokens
    #[arg(
        long,
        hide = true,
        env = "KVDB_OWNER_TOKEN",
        hide_env_values = true,
        requires = "owned_by_stdin"
    )]
    pub(super) owner_token: Option<String>,
    #[command(flatten)]
    pub(super) flags: Settings,
    #[arg(skip = Mode::Run)]
    pub(super) mode: Mode,
}

/// `kvdb init`
pub(super) fn init(args: &InitArgs) -> Result<(), Failure> {
    if args.new_identity {
        return new_identity(args);
    }
    let made = runtime()?.block_on(run::init(&args.data_dir, args.config.as_deref()));
    let (peer, file) = made.map_err(Failure::bad_input)?;
    let file = file.display();
    print_bytes(format!("peer {peer}\nconfiguration {file}\n").as_bytes())?;
    print(format!("next: kvdb up --config {file}     # in a fleet"))?;
    print(format!(
        "  or: kvdb peer --config {file}   # as a standalone peer"
    ))
}

/// `kvdb init --new-identity`
fn new_identity(args: &InitArgs) -> Result<(), Failure> {
    let directory = &args.data_dir;
    if !directory.join("store").exists() {
        let directory = directory.display();
        return Err(Failure::bad_input(format!(
            "{directory} is not a data directory"
        )));
    }
    // Further data directories are set in the file or the environment.
    let line = ["run".as_ref(), "--data-dir".as_ref(), directory.as_os_str()];
    let matches = RunArgs::augment_args(clap::Command::new("run")).try_get_matches_from(line);
    let run = matches.and_then(|matches| RunArgs::from_arg_matches(&matches));
    let mut run = run.map_err(Failure::bad_input)?;
    run.config.clone_from(&args.config);
    let mut options = configuration(run)?.base.node;
    options.network = None;
    let (old, peer) = runtime()?.block_on(async {
        let open = async || {
            Node::open(options.clone())
                .await
                .map_err(|error| not_started(&error.into()))
        };
        let old = open().await?;
        let discarded = Enrollment::discard_identity(&old);
        drop(old.close().await);
        discarded.map_err(Failure::retry)?;
        let new = open().await?;
        drop(new.close().await);
        Ok::<_, Failure>((old.peer_id(), new.peer_id()))
    })?;
    if let Some((effect, remedy)) = super::backup::outside_groups(directory, old) {
        note(format!("{effect}; once it has started, {remedy}"));
    }
    print_bytes(
        format!("peer {peer}\nnext: start the node; in a fleet, it joins as a new node\n")
            .as_bytes(),
    )
}

/// `kvdb up`
pub(super) fn up(up: UpArgs) -> Result<(), Failure> {
    let mode = if up.leave_peers {
        Mode::UpLeavingPeers
    } else {
        Mode::Up
    };
    run_as(mode, up.run)
}

/// `kvdb peer`
pub(super) fn peer(args: RunArgs) -> Result<(), Failure> {
    run_as(Mode::Peer, args)
}

fn run_as(mode: Mode, mut args: RunArgs) -> Result<(), Failure> {
    args.mode = mode;
    // The default directory may contain the configuration file.
    if args.config.is_none() {
        args.flags = args.flags.with_default_data_dir();
    }
    run(args)
}

/// `kvdb run`
pub(super) fn run(args: RunArgs) -> Result<(), Failure> {
    let mut config = configuration(args.clone())?;
    config.warnings.extend(super::exposed::secrets_in_flags());
    if args.check {
        config.warnings.iter().for_each(note);
        return Ok(());
    }
    let mut share = None;
    if args.owner_token.is_some() {
        match Share::take(&config.base.node.data_dir) {
            Ok((own, Role::Run)) => share = Some(Arc::new(own)),
            Ok((own, Role::Attach(node))) => {
                let terms = attach::terms(&config, args.owner_settings.as_deref());
                return attach::run(own, &node, &config, &terms);
            }
            // A start must work on a full disk.
            Err(error) => config.warnings.push(format!("{CANNOT_SHARE}: {error}")),
        }
    }
    let (log, queue) = logging::init_queued(&config)
        .map_err(|error| Failure::retry(format!("cannot start threads: {error}")))?;
    let served =
        run_node(config, Reloader { args, log }, share.as_ref(), &queue).map_err(|failure| {
            // Printing it directly could keep the process from exiting.
            queue.push(format!("kvdb: {}\n", escape(&failure.message)).as_bytes());
            Failure::new(failure.exit, "")
        });
    queue.wait();
    // The system releases the locks when the process ends, which tells the attached processes that the directory is free.
    std::mem::forget(share);
    served
}

fn run_node(
    config: DaemonConfig,
    reloader: Reloader,
    share: Option<&Arc<Share>>,
    log: &Arc<Queue>,
) -> Result<(), Failure> {
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    for name in unknown_variables() {
        tracing::warn!(name, "ignoring unknown environment variable");
    }
    let runtime = runtime()?;
    let served = runtime.block_on(serve(config, reloader, share, Arc::clone(log)));
    // What still runs after a graceful stop was given its time already.
    runtime.shutdown_timeout(Duration::from_secs(1));
    served
}

/// `KVDB_` variables that no command reads. Not an error, because Kubernetes sets such names for a service called kvdb.
fn unknown_variables() -> Vec<String> {
    fn collect(command: &clap::Command, names: &mut BTreeSet<OsString>) {
        names.extend(
            command
                .get_arguments()
                .filter_map(|argument| argument.get_env().map(OsString::from)),
        );
        command
            .get_subcommands()
            .for_each(|command| collect(command, names));
    }
    let mut known = BTreeSet::new();
    collect(&Cli::command(), &mut known);
    let given = std::env::vars_os()
        .map(|(name, _)| name)
        .filter(|name| !known.contains(name));
    given
        .filter_map(|name| name.into_string().ok())
        .filter(|name| name.starts_with("KVDB_"))
        .collect()
}

pub(super) fn configuration(args: RunArgs) -> Result<DaemonConfig, Failure> {
    let beside: Option<PathBuf> = args
        .flags
        .data_dir()
        .map(default_file)
        .filter(|file| file.exists());
    let file = match args.config.or(beside) {
        Some(path) => Settings::read(&path).map_err(Failure::bad_input)?,
        None => Settings::default(),
    };
    let text = args.owner_settings.unwrap_or_default();
    let owners = Settings::parse(&text, "".as_ref())
        .map_err(|error| Failure::bad_input(format!("settings: {error}")))?;
    if owners.has_http_listen() {
        return Err(Failure::bad_input(
            "remove http.listen from settings; the client controls that for its node",
        ));
    }
    let mut settings = args.flags.over(owners.over(file));
    if args.mode != Mode::Run {
        settings = settings.with_default_data_dir();
    }
    settings
        .resolve_as(args.mode)
        .map_err(|error| Failure::bad_input(format!("configuration: {error}")))
}

pub(super) fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::retry(format!("cannot start threads: {error}")))
}

async fn serve(
    config: DaemonConfig,
    reloader: Reloader,
    share: Option<&Arc<Share>>,
    log: Arc<Queue>,
) -> Result<(), Failure> {
    // Installed first, so that a signal during startup also stops the node cleanly.
    let no_signals = |error| Failure::retry(format!("cannot wait for signals: {error}"));
    let mut stops =
        StopRequests::listen(reloader.args.owned_by_stdin, share.cloned()).map_err(no_signals)?;
    let hangups = ReloadSignals::listen().map_err(no_signals)?;
    // Joining can wait indefinitely, and is safe to interrupt.
    let may_wait = config.bootstrap.is_some();
    let data_dir = config.base.node.data_dir.clone();
    let terms = attach::terms(&config, reloader.args.owner_settings.as_deref());
    let forms =
        matches!(config.bootstrap, Some(Bootstrap::Form(_))) && !Enrollment::exists(&data_dir);
    let waiting = async {
        tokio::time::sleep(BOOT_TIMEOUT).await;
        notify_systemd(State::Status("waiting to join or form the fleet"));
        notify_systemd(State::Ready);
        std::future::pending::<Infallible>().await
    };
    let daemon = tokio::select! {
        never = waiting, if forms => match never {},
        started = Box::pin(Daemon::start_with(config)) => started.map_err(|error| match error {
            StartError::Http { .. } | StartError::Redis { .. } => welcome::or_already_running(not_started(&error), &data_dir),
            _ => not_started(&error),
        })?,
        () = stops.next(), if may_wait => return Ok(()),
    };
    let url = daemon.url();
    let _published = share
        .zip(reloader.args.owner_token.as_deref())
        .and_then(|(share, token)| {
            let published = share.publish(&url, token, &terms);
            published
                .inspect_err(|error| tracing::warn!("{CANNOT_SHARE}: {error}"))
                .ok()
        });
    let peer = daemon.node().peer_id();
    let redis = daemon.redis_address().map(tracing::field::display);
    tracing::info!(%url, redis, %peer, listen = ?daemon.node().listen_addresses(), "started");
    // For scripts that wait for it. The reader may be gone or stalled.
    let greeting = welcome::greeting(&daemon, reloader.args.mode);
    let ready = format!("ready {url} {peer}\n{greeting}");
    kvdb::task::spawn_blocking(move || {
        log.wait();
        drop(std::io::stdout().write_all(ready.as_bytes()));
    });
    welcome::warn_if_unhealthy(daemon.node().clone());
    notify_systemd(State::Status("serving"));
    notify_systemd(State::Ready);
    tokio::select! {
        () = stops.next() => {}
        never = reloader.run(&daemon, hangups) => match never {},
        never = transfers::report(&daemon) => match never {},
        cause = daemon.failed() => {
            drop(daemon.stop().await);
            return Err(Failure::new(Exit::Retry, cause));
        }
    }
    tracing::info!("stopping");
    notify_systemd(State::Stopping);
    tokio::select! {
        stopped = daemon.stop() => stopped.map_err(|error| Failure::new(Exit::Unknown, error))?,
        () = stops.next() => return Err(stopped_at_once()),
    }
    tracing::info!("stopped");
    Ok(())
}

/// Does nothing unless systemd has set `NOTIFY_SOCKET`.
fn notify_systemd(state: State<'_>) {
    if let Err(error) = kvdb_platform::service::notify(state) {
        tracing::warn!(%error, "cannot notify systemd; check NOTIFY_SOCKET");
    }
}

fn stopped_at_once() -> Failure {
    Failure::new(
        Exit::Unknown,
        "stopped immediately on a second signal; requests in progress were aborted",
    )
}

pub(super) fn not_started(error: &StartError) -> Failure {
    // A service manager would repeat the wrong password with each restart.
    if error.to_string().contains(kvdb::internal::LOGIN_REJECTED) {
        return Failure::bad_input(error);
    }
    if error.is_taken()
        || matches!(error, StartError::Join(JoinError::Unavailable { .. }))
        || Cause::Transient.is_in(&error.to_string())
    {
        Failure::retry(error)
    } else {
        Failure::bad_input(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_with_a_rejected_proxy_password_is_not_retried() {
        let exit = |cause: &str| {
            let cause = cause.to_owned();
            not_started(&StartError::Join(JoinError::Unavailable { cause })).exit
        };
        assert!(matches!(exit("timed out"), Exit::Retry));
        assert!(matches!(
            exit(kvdb::internal::LOGIN_REJECTED),
            Exit::BadInput
        ));
    }
}
