//! A child process that does not outlive this one, even after SIGKILL.

use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// When its input closes, kills the process that the input named, any group which that process leads, and its own group.
const WATCHDOG: &str =
    "trap '' HUP INT TERM; read -r pid; read -r _; kill -s KILL -- ${pid:+$pid -$pid} 0";

pub(super) struct Job {
    child: Child,
    /// Leads a process group of its own, which a job joins so that signals reach its descendants.
    watchdog: Child,
    /// The job stays in this process's group instead, because only that can read the terminal.
    pub(super) interactive: bool,
}

impl Job {
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        let watchdog = Command::new("/bin/sh")
            .args(["-c", WATCHDOG])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| io::Error::other(format!("supervising it needs /bin/sh: {error}")))?;
        let interactive = io::stdin().is_terminal();
        if !interactive {
            command.process_group(watchdog.id().cast_signed());
        }
        let mut job = Self {
            child: command.spawn()?,
            watchdog,
            interactive,
        };
        if let Some(input) = &mut job.watchdog.stdin {
            writeln!(input, "{}", job.child.id())?;
        }
        Ok(job)
    }

    pub(super) fn status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    fn is_running(&mut self) -> bool {
        matches!(self.status(), Ok(None))
    }

    pub(super) fn signal(&mut self, signal: Signal) {
        let (child, group) = (
            Pid::from_child(&self.child),
            Pid::from_child(&self.watchdog),
        );
        if !self.interactive {
            let _ = kill_process_group(group, signal);
        }
        // A program such as `timeout` moves to a group of its own.
        if self.is_running() && rustix::process::getpgid(Some(child)) != Ok(group) {
            let _ = kill_process_group(child, signal).or_else(|_| kill_process(child, signal));
        }
    }

    /// Asks the job to end, and kills what remains of it after `grace` at the latest.
    pub(super) fn stop(mut self, grace: Duration) {
        let started = Instant::now();
        self.signal(Signal::TERM);
        while self.is_running() && started.elapsed() < grace {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.signal(Signal::KILL);
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        for process in [&mut self.child, &mut self.watchdog] {
            drop(process.kill().and_then(|()| process.wait()));
        }
    }
}
