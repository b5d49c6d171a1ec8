//! A command and all its descendants.
//!
//! On Linux, this process is their subreaper. They therefore stay its descendants through `setsid` and double forks, and the job has
//! ended exactly when this process has no child.

use std::collections::BTreeMap;
use std::ffi::{CString, OsString};
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use nix::errno::Errno;
use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, PosixSpawnFlags, posix_spawnp};
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::unistd::{Pid, getpgid, getpgrp, getpid, setpgid, setsid};
use rustix::process::{WaitOptions, WaitStatus};

use super::End;
use super::relay::{Origin, Received};
use super::witness::StopSignals;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the rounds of killing follow each other without a pause.
const EAGER_TIME: Duration = Duration::from_secs(2);
/// A process of another user cannot be paused, and may keep forking.
const MAX_PAUSE_ROUNDS: usize = 8;

/// A change to the environment that a command inherits.
pub(super) struct EnvVariable {
    pub(super) name: &'static str,
    /// `None` removes the variable.
    pub(super) value: Option<String>,
}

/// Dropping a job kills it, and waits until it is gone.
pub(super) struct Job {
    command: Pid,
    /// The caller's process group.
    group: Pid,
    in_terminal: bool,
    /// The command's, once it has ended.
    status: Option<WaitStatus>,
    started: Instant,
    stops: StopSignals,
}

impl Job {
    /// Starts a command with these variables set or removed, and moves this process out of reach of the caller's job control.
    pub(super) fn spawn(command: &[OsString], variables: &[EnvVariable]) -> io::Result<Self> {
        let mut environment: BTreeMap<_, _> = env::vars_os().collect();
        for EnvVariable { name, value } in variables {
            environment.remove(&OsString::from(name));
            environment.extend(value.as_ref().map(|value| (name.into(), value.into())));
        }
        let environment = environment
            .iter()
            .map(|(name, value)| CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()))
            .collect::<Result<Vec<_>, _>>()?;
        let arguments = command
            .iter()
            .map(|argument| CString::new(argument.as_bytes()))
            .collect::<Result<Vec<_>, _>>()?;
        let program = arguments.first().ok_or(io::ErrorKind::InvalidInput)?;

        // Unlike `Command`, `posix_spawn` can clear the signal mask.
        let mut attributes = PosixSpawnAttr::init()?;
        attributes.set_sigmask(&SigSet::empty())?;
        attributes.set_sigdefault(&Signal::SIGPIPE.into())?;
        let mut flags =
            PosixSpawnFlags::POSIX_SPAWN_SETSIGMASK | PosixSpawnFlags::POSIX_SPAWN_SETSIGDEF;
        // With a terminal, the job stays in the caller's process group, where prompts and keys work as for any command. Without one,
        // it gets its own group, so that it does not receive a signal for the caller's group twice.
        let in_terminal = has_terminal();
        let group = getpgrp();
        if !in_terminal {
            flags |= PosixSpawnFlags::POSIX_SPAWN_SETPGROUP;
            setsid()?;
        } else if group.as_raw() != 0 {
            // A group of another PID namespace has no id, and can only be inherited.
            flags |= PosixSpawnFlags::POSIX_SPAWN_SETPGROUP;
            attributes.set_pgroup(group)?;
            leave_group()?;
        }
        attributes.set_flags(flags)?;
        let files = PosixSpawnFileActions::init()?;
        // This program's allocator has turned transparent huge pages off, and the command would inherit that.
        #[cfg(target_os = "linux")]
        if let Err(error) = nix::sys::prctl::set_thp_disable(false) {
            tracing::debug!(%error, "cannot allow transparent huge pages");
        }
        let started = Instant::now();
        let command = match posix_spawnp(program, &files, &attributes, &arguments, &environment) {
            // As with `execvp`, a file without `#!` is a shell script.
            Err(Errno::ENOEXEC) => {
                let shell = [c"sh", c"-c", cr#"exec "$0" "$@""#].map(CString::from);
                let arguments = [shell.as_slice(), &arguments].concat();
                posix_spawnp(c"/bin/sh", &files, &attributes, &arguments, &environment)
            }
            spawned => spawned,
        };
        let job = Self {
            command: command?,
            in_terminal,
            group,
            status: None,
            started,
            stops: StopSignals::default(),
        };
        if in_terminal {
            // A parent in the same session would make Ctrl-Z stop the job even where no shell can resume it.
            setsid()?;
        }
        Ok(job)
    }

    /// Collects the processes that have ended, and returns whether any is left.
    pub(super) fn reap(&mut self) -> bool {
        reap(|pid, status| {
            if pid == self.command {
                self.status.get_or_insert(status);
            }
        })
    }

    pub(super) fn has_command(&self) -> bool {
        self.status.is_none()
    }

    /// How to report the command's end.
    pub(super) fn end(&self) -> io::Result<End> {
        let unknown = || io::Error::other("its exit code is unknown");
        let status = self.status.ok_or_else(unknown)?;
        Ok(match status.terminating_signal() {
            // After Ctrl-C, a calling script stops only if its command died of the signal.
            Some(signal) if self.in_terminal && signal == Signal::SIGINT as i32 => {
                End::Signal(Signal::SIGINT)
            }
            Some(signal) => End::Code(low_byte(128 + signal)),
            None => End::Code(low_byte(status.exit_status().unwrap_or(1))),
        })
    }

    /// Notes that a signal was sent to every process that existed at that time.
    pub(super) fn witnessed(&mut self, signal: Signal, at: Instant) {
        if at > self.started {
            self.stops.witnessed(signal, at);
        }
    }

    /// Forwards a stop signal that has turned out to be for `kvdb` alone.
    pub(super) fn forward_due(&mut self) {
        if let Some(signal) = self.stops.due(Instant::now()) {
            terminate_descendants(signal);
        }
    }

    pub(super) fn forward(&mut self, received: Received) {
        let signal = received.signal;
        match (signal, received.origin == Origin::Terminal) {
            // The terminal has sent it to the command too, unless that has left the group, as `timeout` does.
            (Signal::SIGINT | Signal::SIGQUIT, true) if self.has_command() => {
                if getpgid(Some(self.command)).is_ok_and(|it| it != self.group) {
                    signal_all(&[self.command], signal);
                }
            }
            // Background processes ignore these keys, or do not get them.
            (Signal::SIGINT | Signal::SIGQUIT, true) => terminate_descendants(Signal::SIGTERM),
            (Signal::SIGHUP, true) => terminate_descendants(signal),
            (Signal::SIGTERM | Signal::SIGINT, _) => {
                if let Some(earlier) = self.stops.received(signal, Instant::now()) {
                    terminate_descendants(earlier);
                }
            }
            // A request to reload would kill the helpers of a service.
            _ if self.has_command() => drop(kill(self.command, signal)),
            _ => signal_all(&children().remove(&getpid()).unwrap_or_default(), signal),
        }
    }

    /// Asks the job to end, and kills what remains of it after `grace`.
    pub(super) fn stop(mut self, grace: Duration) {
        let started = Instant::now();
        if !grace.is_zero() {
            terminate_descendants(Signal::SIGTERM);
        }
        while self.reap() && started.elapsed() < grace {
            thread::sleep(POLL_INTERVAL.min(grace.saturating_sub(started.elapsed())));
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // A process that keeps forking and exiting can outrun a scan, but not a signal to its group.
        let groups = descendants()
            .into_iter()
            .filter_map(|pid| getpgid(Some(pid)).ok());
        for group in
            groups.filter(|group| group.as_raw() > 1 && ![self.group, getpgrp()].contains(group))
        {
            let _ = killpg(group, Signal::SIGKILL);
        }
        kill_descendants();
    }
}

pub(super) fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Joins a new process group in this session. Another process creates it, because a group's leader cannot call `setsid`.
fn leave_group() -> io::Result<()> {
    let mut leader = Command::new("/bin/sh")
        .args(["-c", "read -r _"])
        .stdin(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(|error| io::Error::other(format!("supervising it needs /bin/sh: {error}")))?;
    let joined = setpgid(getpid(), Pid::from_raw(leader.id().cast_signed()));
    leader.wait()?;
    Ok(joined?)
}

pub(super) fn low_byte(code: i32) -> u8 {
    code.to_le_bytes()[0]
}

/// Returns once no descendant is left. Each round finds those that were forked during the last.
pub(super) fn kill_descendants() {
    let started = Instant::now();
    while reap(|_, _| ()) {
        signal_all(&descendants(), Signal::SIGKILL);
        // A process that cannot be killed must not keep a core busy.
        if started.elapsed() > EAGER_TIME {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Pauses the job while it signals it, so that no child that is just being forked misses the signal.
fn terminate_descendants(signal: Signal) {
    let mut paused = Vec::new();
    for _ in 0..MAX_PAUSE_ROUNDS {
        let mut found = descendants();
        found.retain(|process| !paused.contains(process));
        if found.is_empty() {
            break;
        }
        signal_all(&found, Signal::SIGSTOP);
        paused.extend(found);
    }
    signal_all(&paused, signal);
    // Children first, so that no shell finds its child stopped.
    paused.reverse();
    signal_all(&paused, Signal::SIGCONT);
}

fn signal_all(processes: &[Pid], signal: Signal) {
    for process in processes {
        // It may have ended, or belong to another user.
        let _ = kill(*process, signal);
    }
}

/// Returns whether a child is left.
fn reap(mut ended: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        // nix cannot report a death by a real-time signal.
        match rustix::process::wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => ended(Pid::from_raw(pid.as_raw_nonzero().get()), status),
            Err(rustix::io::Errno::CHILD) => return false,
            _ => return true,
        }
    }
}

/// Parents come first, so that a script cannot react to the death of its child.
fn descendants() -> Vec<Pid> {
    let mut children = children();
    let mut found = children.remove(&getpid()).unwrap_or_default();
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(children.remove(parent).unwrap_or_default());
        next += 1;
    }
    found
}

/// The children of every process.
fn children() -> BTreeMap<Pid, Vec<Pid>> {
    let mut children = BTreeMap::<_, Vec<_>>::new();
    for (pid, parent) in processes().unwrap_or_default() {
        let siblings = children.entry(Pid::from_raw(parent)).or_default();
        siblings.push(Pid::from_raw(pid));
    }
    children
}

/// Makes this process the parent of any descendant whose own parent ends.
#[cfg(target_os = "linux")]
pub(super) fn adopt_orphans() -> io::Result<()> {
    // The ids of another namespace would name the wrong processes.
    let own = std::fs::read_link("/proc/self").unwrap_or_default();
    if own.as_os_str() != getpid().to_string().as_str() {
        return Err(io::Error::other("mount /proc for this PID namespace"));
    }
    Ok(nix::sys::prctl::set_child_subreaper(true)?)
}

/// The id of every process, with that of its parent.
#[cfg(target_os = "linux")]
fn processes() -> io::Result<Vec<(i32, i32)>> {
    let read = |entry: io::Result<std::fs::DirEntry>| {
        let pid = entry.ok()?.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
        // The name before these fields can contain any byte.
        let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        Some((pid, fields.split_whitespace().nth(1)?.parse().ok()?))
    };
    Ok(std::fs::read_dir("/proc")?.filter_map(read).collect())
}

#[cfg(not(target_os = "linux"))]
pub(super) fn adopt_orphans() -> io::Result<()> {
    processes().map(drop)
}

#[cfg(not(target_os = "linux"))]
fn processes() -> io::Result<Vec<(i32, i32)>> {
    let mut ps = Command::new("/bin/ps");
    let table = ps.args(["-A", "-o", "pid=", "-o", "ppid="]).output()?;
    let parse = |line: &str| {
        let (pid, parent) = line.trim().split_once(' ')?;
        Some((pid.parse().ok()?, parent.trim().parse().ok()?))
    };
    let table = String::from_utf8_lossy(&table.stdout);
    Ok(table.lines().filter_map(parse).collect())
}
