//! The report of a failed test.

use std::collections::BTreeMap;
use std::fmt;
use std::num::ParseIntError;

use super::faults::Strike;
use super::history::{History, Line};
use super::run::{Cause, Run};

/// A seed, and which of its faults happen; all with `None`. As text, `7` or `7/0,3`.
#[derive(Debug, Clone)]
pub(super) struct Replay {
    pub(super) seed: u64,
    pub(super) faults: Option<Vec<usize>>,
}

impl std::str::FromStr for Replay {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let (seed, faults) = text.split_once('/').unzip();
        let faults = faults.map(|numbers| numbers.split_terminator(',').map(str::parse).collect());
        Ok(Self {
            seed: seed.unwrap_or(text).parse()?,
            faults: faults.transpose()?,
        })
    }
}

impl fmt::Display for Replay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(faults) = &self.faults else {
            return write!(f, "{}", self.seed);
        };
        let faults: Vec<_> = faults.iter().map(ToString::to_string).collect();
        write!(f, "{}/{}", self.seed, faults.join(","))
    }
}

/// A failed test. It prints as a report: the cause, the command that replays it, the faults that it needs, and the calls and merges
/// of the keys involved. Those are the keys that the message names, or else those of the last call.
pub struct Failure {
    message: String,
    replay: String,
    report: String,
}

impl Failure {
    pub(super) const SHOWN_LINES: usize = 40;

    /// The cause, such as the message of the error or panic.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The seed and its necessary faults, for [`Simulation::replay`](super::Simulation::replay) or `SIM_SEED`.
    pub fn replay(&self) -> &str {
        &self.replay
    }

    fn new(replay: &Replay, message: String, details: Vec<String>) -> Self {
        let mut report = vec![
            format!("the simulation failed with seed {}: {message}", replay.seed),
            format!("\nreplay: SIM_SEED={replay} {}", command()),
        ];
        report.extend(details);
        Self {
            message,
            replay: replay.to_string(),
            report: report.join("\n"),
        }
    }

    /// `None` if the run has passed.
    pub(super) fn of(
        replay: &Replay,
        strikes: &[Strike],
        drawn: usize,
        run: &Run,
        most_lines: usize,
    ) -> Option<Self> {
        let message = run.cause.as_ref()?.message.clone();
        let mut details = vec![match strikes.len() {
            0 => "\nit fails without any random fault".to_owned(),
            needed => format!("\nit needs {needed} of the seed's {drawn} faults:"),
        }];
        details.extend(strikes.iter().map(ToString::to_string));
        let paths = involved(&message, &run.history);
        let lines = select(&run.history, &paths);
        if !lines.is_empty() {
            let about = paths.iter().take(5).copied().collect::<Vec<_>>().join(", ");
            details.push(match about.as_str() {
                "" => "\nevents:".to_owned(),
                _ => format!("\ncalls and merges of {about}:"),
            });
        }
        let omitted = lines.len().saturating_sub(most_lines);
        if omitted > 0 {
            details.push(format!("  ({omitted} earlier lines; the replay shows all)"));
        }
        details.extend(lines.iter().skip(omitted).map(ToString::to_string));
        Some(Self::new(replay, message, details))
    }

    pub(super) fn nondeterministic(
        replay: &Replay,
        difference: &str,
        cause: Option<&Cause>,
    ) -> Self {
        let mut details = vec![
            format!("\n{difference}"),
            "\nlook for iteration over a HashMap or HashSet, the real clock, unseeded random numbers, `select!` without a bias, and \
             state that outlives a run; use a BTreeMap, and the node's `now` and `random`"
                .to_owned(),
        ];
        details.extend(cause.map(|it| format!("\none of the runs also failed: {}", it.message)));
        let message = "the application is not deterministic: the same seed gave two different runs";
        Self::new(replay, message.to_owned(), details)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.report)
    }
}

/// The report, because this is what `unwrap` prints.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}

/// The command that runs the current test. The test harness names a thread after its test.
fn command() -> String {
    let package = std::env::var("CARGO_PKG_NAME").map_or(String::new(), |it| format!(" -p {it}"));
    match std::thread::current().name().filter(|it| *it != "main") {
        Some(test) => format!("cargo test{package} -- --include-ignored --exact {test}"),
        None => "and the same command".to_owned(),
    }
}

fn covers(outer: &str, inner: &str) -> bool {
    let rest = inner.strip_prefix(outer.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The used keys and prefixes that the message names, or else those of the last call.
fn involved<'a>(message: &'a str, history: &'a History) -> Vec<&'a str> {
    let words = message
        .split(|character: char| character.is_whitespace() || "\"'`,;()[]{}".contains(character));
    let words = words.map(|it| it.trim_end_matches(['.', ':']));
    let used = || history.lines.iter().flat_map(|line| &line.paths);
    let is_path = |word: &&str| word.len() > 1 && used().any(|path| covers(word, path));
    let mut paths: Vec<_> = words.filter(is_path).collect();
    if paths.is_empty() {
        paths.extend(history.last_paths.iter().map(String::as_str));
    }
    paths.sort_unstable();
    paths.dedup();
    paths
}

/// The faults, and the lines about these paths, except those that only repeat a node's previous one.
fn select<'a>(history: &'a History, paths: &[&str]) -> Vec<&'a Line> {
    let is_involved = |path: &String| {
        paths
            .iter()
            .any(|involved| covers(involved, path) || covers(path, involved))
    };
    let mut previous = BTreeMap::new();
    let lines = history.lines.iter();
    lines
        .filter(|line| line.paths.is_empty() || line.paths.iter().any(is_involved))
        .filter(|line| {
            let is_new = |id| previous.insert(id, &line.text) != Some(&line.text);
            line.nodes.iter().map(is_new).fold(false, |a, b| a | b) || line.paths.is_empty()
        })
        .collect()
}
