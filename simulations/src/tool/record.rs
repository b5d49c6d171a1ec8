//! Records and filters a readable trace.

use std::cell::RefCell;
use std::fmt::Write as _;
use std::rc::Rc;

use crdt::{Block, Change, Durability, LocalOp, SnapshotWrite};

use super::diagram::Entry;
use crate::faults::FAULTS;
use kvdb_proto::watch::WatchChange;

use crate::observe::{Checker, NodeId, Observation, Watched, WorldView};
use crate::script::SCRIPT_CLIENT;
use crate::time::Time;

/// The kinds of records.
pub const KINDS: &[&str] = &[
    "ask", "answer", "commit", "sync", "send", "ack", "publish", "take", "watch", "dial", "fleet",
    "boot", "end", "fault", "alarm", "world", "group", "trash", "repair",
];

/// One event.
#[derive(Debug, Clone)]
pub struct Record {
    /// The virtual time.
    pub at: Time,
    /// The node; for a message, its receiver.
    pub node: Option<NodeId>,
    /// A message's sender.
    pub from: Option<NodeId>,
    /// One of [`KINDS`].
    pub kind: &'static str,
    /// The description.
    pub text: String,
}

/// Selects the records to keep.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    /// Empty selects all nodes.
    pub nodes: Vec<NodeId>,
    /// Empty selects all kinds.
    pub kinds: Vec<String>,
    /// A key that the record must mention.
    pub key: Option<String>,
    /// The earliest time.
    pub from: Time,
    /// The latest time.
    pub until: Option<Time>,
}

impl Filter {
    fn shows(&self, record: &Record) -> bool {
        let here = |node: Option<NodeId>| node.is_some_and(|node| self.nodes.contains(&node));
        (self.nodes.is_empty() || here(record.node) || here(record.from) || record.node.is_none())
            && (self.kinds.is_empty() || self.kinds.iter().any(|kind| kind == record.kind))
            && self.key.as_ref().is_none_or(|key| names(&record.text, key))
            && record.at >= self.from
            && self.until.is_none_or(|until| record.at <= until)
    }
}

/// Whether the text names the key as a word: `/a` is not in `/a/b`.
fn names(text: &str, key: &str) -> bool {
    text.split([' ', ',', '=', '!']).any(|word| word == key)
}

/// A checker that only records. Keep a clone to read the records.
#[derive(Debug, Clone, Default)]
pub struct Recorder {
    filter: Filter,
    records: Rc<RefCell<Vec<Record>>>,
}

impl Recorder {
    /// Records the events that pass the filter.
    #[must_use]
    pub fn new(filter: Filter) -> Self {
        Self {
            filter,
            records: Rc::default(),
        }
    }

    /// Removes and returns the records.
    #[must_use]
    pub fn take(&self) -> Vec<Record> {
        std::mem::take(&mut *self.records.borrow_mut())
    }

    /// Records the events of groups, trashes and repairs, which no checker observes.
    #[cfg(feature = "cli")]
    pub(crate) fn note_sink(&self) -> crate::world::TraceSink {
        let recorder = self.clone();
        Box::new(move |line| {
            if matches!(line.kind, "group" | "trash" | "repair") {
                recorder.keep(Record {
                    at: line.at,
                    node: line.node,
                    from: None,
                    kind: line.kind,
                    text: line.text,
                });
            }
        })
    }

    fn keep(&self, record: Record) {
        if self.filter.shows(&record) {
            self.records.borrow_mut().push(record);
        }
    }
}

impl Checker for Recorder {
    fn name(&self) -> &'static str {
        "recorder"
    }

    fn observe(
        &mut self,
        at: Time,
        seen: &Observation<'_>,
        _: &WorldView<'_>,
    ) -> Result<(), String> {
        self.keep(describe(at, seen));
        Ok(())
    }
}

#[expect(clippy::too_many_lines, reason = "one arm per observation")]
fn describe(at: Time, seen: &Observation<'_>) -> Record {
    let record = |node, from, kind, text| Record {
        at,
        node,
        from,
        kind,
        text,
    };
    match seen {
        Observation::Booted { node } => record(Some(*node), None, "boot", "starts".to_owned()),
        Observation::Ended { node, how, lost } => record(
            Some(*node),
            None,
            "end",
            format!("stops: {how:?}, {lost} batches lost"),
        ),
        Observation::Committed {
            node,
            writes,
            durability,
        } => {
            let mut text = if *durability == Durability::Sync {
                "commits and syncs"
            } else {
                "commits"
            }
            .to_owned();
            for (_, block) in writes.iter().flat_map(|set| &set.blocks) {
                let _ = write!(text, " {}", block_text(block));
            }
            for set in *writes {
                for write in &set.snapshot {
                    text.push_str(snapshot_text(write));
                }
                let dropped = set.truncation.entries.len();
                if dropped > 0 {
                    let _ = write!(text, " drops {dropped} of the log");
                }
            }
            record(Some(*node), None, "commit", text)
        }
        Observation::Switched { node, .. } => record(
            Some(*node),
            None,
            "commit",
            "switches to a snapshot's rows".to_owned(),
        ),
        Observation::CompactsAlone { node, .. } => {
            record(Some(*node), None, "ask", "compacts alone".to_owned())
        }
        Observation::Tidies { node, ops, .. } => record(
            Some(*node),
            None,
            "ask",
            format!("cleans up: {}", ops_text(ops)),
        ),
        Observation::Watch {
            watcher,
            node,
            what,
            ..
        } => record(
            Some(*node),
            None,
            "watch",
            format!("watcher {watcher}: {}", watched_text(what)),
        ),
        Observation::Synced { node, lied, .. } => record(
            Some(*node),
            None,
            "sync",
            if *lied {
                "syncs, but the disk does not persist"
            } else {
                "syncs"
            }
            .to_owned(),
        ),
        Observation::Asked {
            client,
            node,
            ops,
            durability,
            ..
        } => record(
            Some(*node),
            None,
            "ask",
            format!(
                "{} requests, {durability:?}: {}",
                client_text(*client),
                ops_text(ops)
            ),
        ),
        Observation::Answered {
            client,
            node,
            ops,
            answer,
            ..
        } => {
            let what = match answer {
                Ok(written) => format!(
                    "{} {:?}",
                    written.dot.map_or("nothing".to_owned(), short_dot),
                    written.ops
                ),
                Err(error) => error.to_string(),
            };
            record(
                Some(*node),
                None,
                "answer",
                format!(
                    "responds to {}: {what}, for {}",
                    client_text(*client),
                    ops_text(ops)
                ),
            )
        }
        Observation::Published { node, message, .. } => record(
            Some(*node),
            None,
            "publish",
            format!("publishes {} bytes", message.len()),
        ),
        Observation::Joined { node, .. } => {
            record(Some(*node), None, "join", "joins the database".to_owned())
        }
        Observation::Sent {
            node, to, blocks, ..
        } => {
            let blocks = blocks
                .iter()
                .filter_map(|bytes| Block::from_store(bytes.clone()).ok());
            let text: Vec<String> = blocks.map(|block| block_text(&block)).collect();
            record(
                Some(*to),
                Some(*node),
                "send",
                format!("blocks {}", text.join(" ")),
            )
        }
        Observation::Acked {
            node, to, durable, ..
        } => {
            let entries: Vec<String> = durable
                .iter()
                .map(|(replica, seq)| {
                    short_dot(crdt::Dot {
                        replica: *replica,
                        seq: *seq,
                    })
                })
                .collect();
            record(
                Some(*to),
                Some(*node),
                "ack",
                format!("durable {}", entries.join(" ")),
            )
        }
        Observation::AckForged { node, durable, .. } => {
            record(Some(*node), None, "ack", format!("forges {durable:?}"))
        }
        Observation::Delivered { node, delivery, .. } => record(
            Some(*node),
            None,
            "take",
            format!(
                "merged {}, known {}, held {}, dropped {}",
                delivery.merged, delivery.duplicates, delivery.held, delivery.dropped
            ),
        ),
        Observation::Disagreement {
            node, with, dots, ..
        } => record(
            Some(*node),
            None,
            "alarm",
            format!("disagrees with n{with} about {dots:?}"),
        ),
        Observation::CutOff { node, what } => record(
            Some(*node),
            None,
            "alarm",
            format!("disconnects a peer: {what}"),
        ),
        Observation::StrayDial {
            node,
            address,
            stray,
        } => record(
            Some(*node),
            None,
            "dial",
            format!("fails to dial {address}: {stray:?}"),
        ),
        Observation::Fault { number, node } => record(
            *node,
            None,
            "fault",
            FAULTS
                .get(*number)
                .map_or("?", |fault| fault.name)
                .to_owned(),
        ),
        Observation::Fleet(seen) => {
            let (node, text) = seen.described();
            record(node, None, "fleet", text)
        }
        Observation::Healed => record(None, None, "world", "fault injection has ended".to_owned()),
        Observation::Equal => record(
            None,
            None,
            "world",
            "all replicas have converged".to_owned(),
        ),
    }
}

fn snapshot_text(write: &SnapshotWrite) -> &'static str {
    match write {
        SnapshotWrite::Discard => " discards a snapshot",
        SnapshotWrite::Begin { .. } => " begins to stage a snapshot",
        SnapshotWrite::Chunk { .. } => " stages a chunk",
        SnapshotWrite::Build => " begins a join",
        SnapshotWrite::Append(_) | SnapshotWrite::Patch(_) => " joins",
        SnapshotWrite::Seal => " finishes the join",
        SnapshotWrite::Switch { .. } => " switches",
        SnapshotWrite::Replace { .. } => " is replaced",
        SnapshotWrite::Value { .. } | SnapshotWrite::Copy { .. } => "",
    }
}

fn watched_text(what: &Watched<'_>) -> String {
    match what {
        Watched::Listed { map, at, .. } => format!("lists {} keys at revision {at}", map.len()),
        Watched::Resumed(token) => format!("resumes from {token}"),
        Watched::TooOld(token) => format!("{token} is too old"),
        Watched::CaughtUp { map } => format!("caught up, {} keys", map.len()),
        Watched::Ready(event, _) => format!("event ready, token {:?}", event.token),
        Watched::Event(event) => match &event.change {
            WatchChange::Put(put) => format!("{} is {}", put.key, short_dot(put.dot)),
            WatchChange::Deleted(key) => format!("{key} is deleted"),
            WatchChange::Listed => "listed".to_owned(),
            WatchChange::Reset => "must list again".to_owned(),
        },
    }
}

fn client_text(client: crate::observe::ClientId) -> String {
    if client == SCRIPT_CLIENT {
        "the script".to_owned()
    } else {
        format!("client {client}")
    }
}

fn short_dot(dot: crdt::Dot) -> String {
    let text = dot.to_string();
    let tail = text.split_once('-').map_or("", |(_, seq)| seq);
    format!("{}-{tail}", text.get(..6).unwrap_or(&text))
}

fn block_text(block: &Block) -> String {
    let keys: Vec<String> = block
        .ops()
        .iter()
        .map(|op| match &op.change {
            Change::Put { value, .. } => format!("{}={}", op.key, value_text(value)),
            Change::Tombstone => format!("!{}", op.key),
        })
        .collect();
    format!("{}[ {} ]", short_dot(block.dot()), keys.join(" , "))
}

fn ops_text(ops: &[LocalOp]) -> String {
    let text = |op: &LocalOp| match &op.change {
        Change::Put { value, .. } => format!("put {} {}", op.key, value_text(value)),
        Change::Tombstone => format!("delete {}", op.key),
    };
    ops.iter().map(text).collect::<Vec<_>>().join(", ")
}

/// Simulated values are not secret, so the trace shows their first bytes.
fn value_text(value: &[u8]) -> String {
    let text =
        String::from_utf8_lossy(value.get(..value.len().min(16)).unwrap_or_default()).into_owned();
    text.trim_end_matches('.').to_owned()
}

/// The records as a diagram's entries.
#[must_use]
pub fn entries(records: &[Record]) -> Vec<Entry> {
    let entry = |record: &Record| Entry {
        at: record.at.0,
        node: record.node.unwrap_or(0),
        from: record.from,
        text: format!("{} {}", record.kind, record.text),
    };
    records.iter().map(entry).collect()
}

/// A record as a line of text.
#[must_use]
pub fn line(record: &Record) -> String {
    let node = record
        .node
        .map_or("     ".to_owned(), |node| format!("n{node:<4}"));
    let from = record.from.map_or_default(|from| format!("from n{from} "));
    format!(
        "{} {node} {:<8} {from}{}",
        record.at, record.kind, record.text
    )
}
