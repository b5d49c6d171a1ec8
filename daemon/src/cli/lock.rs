//! The `lock` command: runs a program while it holds a lease.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use clap::Args;
use kvdb_client::{ClientError, Key, Lease};
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use super::args::{ClientArgs, duration};
use super::failure::{Exit, Failure};
use super::job::{Job, POLL_INTERVAL};
use super::output::{is_terminal, note};

/// How long an outage may last before a waiter gives up.
const RETRY_FOR: Duration = Duration::from_secs(30);

pub(super) const EXAMPLES: &str =
    "If the lock is lost, the command gets SIGTERM, and SIGKILL a tenth of the TTL later.
KVDB_LOCK_FENCE holds an op that fails a batch unless the lock is still held.

The exit code is the command's, or 1 if the lock stayed taken, or 4 if it was lost.

Examples:
  kvdb lock /locks/migrate -- ./migrate.sh
  kvdb lock /locks/report --wait 0s -- make report
  kvdb lock /locks/a -- sh -c '(printenv KVDB_LOCK_FENCE; cat ops.ndjson) | kvdb batch'";

#[derive(Args)]
pub(super) struct LockArgs {
    /// The lock's key, a path such as /locks/migrate
    key: String,
    /// The program and its arguments
    #[arg(trailing_var_arg = true, required = true)]
    command: Vec<OsString>,
    /// How long the lock outlives a killed owner; at least 1s
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "30s")]
    ttl: Duration,
    /// Give up if the lock is still taken after this time [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

/// `kvdb lock`
pub(super) fn lock(args: &LockArgs) -> Result<ExitCode, Failure> {
    let key = super::key::parse(&args.key)?;
    let Some((program, arguments)) = args.command.split_first() else {
        return Err(Failure::bad_input("no command given"));
    };
    let lease = acquire(args, &key)?;
    let mut command = Command::new(program);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let run = supervise(command.args(arguments), &lease, args.ttl / 10);
    let status = match runtime.and_then(|runtime| runtime.block_on(run)) {
        Ok(End::Lost(cause)) => {
            return Err(Failure::new(Exit::Unknown, cause).and("; the command was stopped"));
        }
        Ok(End::Exited(status)) => Ok(status),
        Err(error) => Err(format!("cannot run {}: {error}", program.display())),
    };
    if let Err(error) = lease.release() {
        note(format!("cannot release {key}, so it will expire: {error}"));
    }
    let status = status.map_err(Failure::bad_input)?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code
        .and_then(|code| u8::try_from(code).ok())
        .map_or(ExitCode::FAILURE, ExitCode::from))
}

fn acquire(args: &LockArgs, key: &Key) -> Result<Lease, Failure> {
    // Whatever became of the key, the command has not run.
    let failed = |error: ClientError| Failure {
        exit: if error.retry {
            Exit::Retry
        } else {
            Exit::BadInput
        },
        ..error.into()
    };
    let (database, wait) = (args.client.database()?, args.wait.unwrap_or(Duration::MAX));
    // Without retries at first, so that a wrong address fails at once.
    let mut lease = database.try_lock(key, args.ttl, Duration::ZERO);
    if matches!(lease, Ok(None)) && !wait.is_zero() {
        if is_terminal() {
            note(format!("waiting for the lock {key}"));
        }
        lease = database
            .with_retries(RETRY_FOR.min(wait))
            .try_lock(key, args.ttl, wait);
    }
    lease
        .map_err(failed)?
        .ok_or_else(|| Failure::absent(format!("the lock {key} is taken")))
}

enum End {
    Exited(ExitStatus),
    Lost(ClientError),
}

async fn supervise(command: &mut Command, lease: &Lease, grace: Duration) -> io::Result<End> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    command.env("KVDB_LOCK_FENCE", serde_json::to_string(&lease.fence())?);
    let mut job = Job::spawn(command)?;
    loop {
        let status = job.status()?;
        if let Some(cause) = lease.wait_lost(Duration::ZERO) {
            job.stop(grace);
            return Ok(End::Lost(cause));
        }
        if let Some(status) = status {
            return Ok(End::Exited(status));
        }
        tokio::select! {
            _ = terminate.recv() => job.signal(Signal::TERM),
            // A terminal sends Ctrl-C to an interactive job itself.
            _ = interrupt.recv(), if !job.interactive => job.signal(Signal::INT),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}
