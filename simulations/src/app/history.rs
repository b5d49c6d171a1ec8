//! The calls, merges and faults of one run, as lines of text.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::rc::Rc;

use crdt::internal::{Action, Lifetime, WriteOp};
use crdt::{Condition, DatabaseId, Dot, RowWrite};

use super::Entry;
use super::coverage::Coverage;
use crate::observe::{Checker, End, NodeId, Observation, WorldView};
use crate::time::Time;

/// The most lines of one run.
pub(super) const MAX_LINES: usize = 200_000;
/// The bytes of a value, and the items of a list, that a line shows outside a replay.
const SHOWN_BYTES: usize = 40;
const SHOWN_ITEMS: usize = 5;
/// A replay shows this many bytes of values whole, and cuts later ones.
pub(super) const MAX_WHOLE_BYTES: usize = 256 << 20;
/// Equal merges within this time share a line, and a call that takes longer shows its duration.
const MOMENT: Time = Time::ms(100);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Line {
    /// Since the start of the test.
    at: Time,
    pub(super) nodes: Vec<NodeId>,
    /// The keys or prefixes of a call or merge. A fault has none.
    pub(super) paths: Vec<String>,
    pub(super) text: String,
    is_merge: bool,
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = seconds(self.at);
        let nodes = names(&self.nodes);
        write!(f, "{at:>8}  {nodes:<9} {}", self.text)
    }
}

pub(super) fn seconds(time: Time) -> String {
    format!("{}.{:03}", time.0 / 1_000_000, time.0 / 1_000 % 1_000)
}

pub(super) fn names(nodes: &[NodeId]) -> String {
    let names: Vec<_> = nodes.iter().map(|id| format!("n{id}")).collect();
    names.join(" ")
}

/// The first `most` items, or `nothing`.
fn some(most: usize, items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().saturating_sub(most);
    let shown = items.take(most).collect::<Vec<_>>().join(", ");
    match more {
        0 if shown.is_empty() => "nothing".to_owned(),
        0 => shown,
        _ => format!("{shown} and {more} more"),
    }
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// When the test began. Nothing is recorded before.
    pub(super) start: Option<Time>,
    pub(super) lines: Vec<Line>,
    /// The paths of the call that began or ended last.
    pub(super) last_paths: Vec<String>,
    /// How many more bytes of values are shown whole.
    pub(super) whole_bytes: usize,
    pub(super) coverage: Coverage,
    /// Short names for dots, in the order of their appearance.
    numbers: BTreeMap<Dot, usize>,
}

impl History {
    pub(super) fn add(&mut self, now: Time, nodes: &[NodeId], paths: Vec<String>, text: String) {
        if let Some(start) = self.start {
            self.lines.push(Line {
                at: now.since(start),
                nodes: nodes.to_vec(),
                paths,
                text,
                is_merge: false,
            });
        }
    }

    /// Records a call, and returns its line. A call that is dropped keeps this text.
    pub(super) fn begin(&mut self, now: Time, id: NodeId, paths: Vec<String>, call: &str) -> usize {
        self.last_paths.clone_from(&paths);
        self.add(now, &[id], paths, format!("{call} -> no result"));
        self.lines.len().saturating_sub(1)
    }

    pub(super) fn end(&mut self, now: Time, line: usize, call: &str, result: &str) {
        let Some((line, start)) = self.lines.get_mut(line).zip(self.start) else {
            return;
        };
        self.last_paths.clone_from(&line.paths);
        line.text = format!("{call} -> {result}");
        let took = now.since(start + line.at);
        if took > MOMENT {
            _ = write!(line.text, " (after {} s)", seconds(took));
        }
    }

    pub(super) fn dot(&mut self, dot: Dot) -> String {
        let next = self.numbers.len() + 1;
        format!("#{}", self.numbers.entry(dot).or_insert(next))
    }

    fn shown_items(&self) -> usize {
        if self.whole_bytes > 0 {
            usize::MAX
        } else {
            SHOWN_ITEMS
        }
    }

    fn quoted(&mut self, value: &[u8]) -> String {
        let most = self.whole_bytes.max(SHOWN_BYTES);
        // A short value also costs its key and dot.
        self.whole_bytes = self
            .whole_bytes
            .saturating_sub(value.len().max(SHOWN_BYTES));
        match value.get(..most) {
            Some(start) if value.len() > most => format!("\"{}\"…", start.escape_ascii()),
            _ => format!("\"{}\"", value.escape_ascii()),
        }
    }

    fn value(&mut self, value: &[u8], dot: Dot) -> String {
        format!("{} {}", self.quoted(value), self.dot(dot))
    }

    pub(super) fn values(&mut self, entries: &[Entry]) -> String {
        some(
            self.shown_items(),
            entries
                .iter()
                .map(|entry| self.value(&entry.value, entry.dot)),
        )
    }

    pub(super) fn entries(&mut self, entries: &[Entry]) -> String {
        let most = self.shown_items();
        let show =
            |entry: &Entry| format!("{} = {}", entry.key, self.value(&entry.value, entry.dot));
        some(most, entries.iter().map(show))
    }

    pub(super) fn ops(&mut self, ops: &[WriteOp]) -> String {
        some(self.shown_items(), ops.iter().map(|op| self.op(op)))
    }

    fn op(&mut self, op: &WriteOp) -> String {
        let lifetime = |lifetime: &Lifetime| match lifetime {
            Lifetime::Forever => String::new(),
            Lifetime::Until(expiry) => format!(" until {}", expiry.unix_ms()),
            Lifetime::For(ms) => format!(" for {ms} ms"),
        };
        let mut text = match &op.action {
            Action::Put(value, it) => {
                format!("put {} {}{}", op.key, self.quoted(value), lifetime(it))
            }
            Action::Update(value) => format!("put {} {}", op.key, self.quoted(value)),
            Action::Touch(it) => format!("touch {}{}", op.key, lifetime(it)),
            Action::Delete => format!("delete {}", op.key),
        };
        _ = match (op.condition, &op.seen) {
            (Some(Condition::IfAbsent), _) => write!(text, " if absent"),
            (Some(Condition::IfMatch(dot)), _) => write!(text, " if {}", self.dot(dot)),
            (None, Some(seen)) => {
                write!(
                    text,
                    " seen {}",
                    some(self.shown_items(), seen.iter().map(|it| self.dot(*it)))
                )
            }
            (None, None) => Ok(()),
        };
        text
    }

    fn merged(&mut self, now: Time, id: NodeId, RowWrite { key, row, .. }: &RowWrite) {
        let Some(start) = self.start else { return };
        let most = self.shown_items();
        let siblings = row.siblings().iter();
        let values = siblings
            .map(|sibling| self.value(sibling.value.as_deref().unwrap_or_default(), sibling.dot));
        let at = now.since(start);
        let text = format!("merged {key} = {}", some(most, values));
        let recent = self.lines.iter_mut().rev();
        let mut recent = recent.take_while(|line| line.is_merge && at.since(line.at) < MOMENT);
        match recent.find(|line| line.paths.iter().any(|path| path == key.as_str())) {
            Some(line) if line.text == text && !line.nodes.contains(&id) => {
                line.nodes.push(id);
                line.nodes.sort_unstable();
            }
            _ => self.lines.push(Line {
                at,
                nodes: vec![id],
                paths: vec![key.to_string()],
                text,
                is_merge: true,
            }),
        }
    }
}

/// Adds the merges of one database, and the starts and ends of processes.
pub(super) struct Recorder(pub(super) Rc<RefCell<History>>, pub(super) DatabaseId);

impl Checker for Recorder {
    fn name(&self) -> &'static str {
        "history"
    }

    fn observe(
        &mut self,
        at: Time,
        seen: &Observation<'_>,
        _: &WorldView<'_>,
    ) -> Result<(), String> {
        let mut history = self.0.borrow_mut();
        let (node, text) = match *seen {
            Observation::Committed { node, writes, .. } => {
                let sets = writes.iter().filter(|set| set.database == self.1);
                for row in sets.flat_map(|set| &set.rows) {
                    history.merged(at, node, row);
                }
                return Ok(());
            }
            Observation::Switched { node, database } if database == self.1 => {
                (node, "merged a snapshot")
            }
            Observation::Booted { node } => (node, "starts"),
            Observation::Ended { node, how, .. } => match how {
                End::Power => (node, "loses power"),
                End::Disk => (node, "loses its disk"),
                _ => (node, "crashes"),
            },
            _ => return Ok(()),
        };
        history.coverage.crashes += u64::from(matches!(seen, Observation::Ended { .. }));
        history.add(at, &[node], Vec::new(), text.to_owned());
        Ok(())
    }
}
