//! Script lines about quorums, features and availability.
//!
//! ```text
//! quorum 2                # databases are created with require(2); by default all holders are required
//! defaults                # databases are created with default settings, and must end up fully grown
//! drill kill 12           # in a swarm: one fault shortly after 12 s; kill, freeze, hang, cut, clock or restart
//! expect plain 0.3        # plain reads and writes succeed within 0.3 s through every member that has not failed
//! expect conditional 2    # the same for conditional writes
//! readers                 # every member also lists, reads siblings and watches through the typed read path
//! mix                     # in a swarm: each seed draws its features, including the next lines
//! partitioned             # the databases are the partitions of one; clients call each directly
//! move-keys 400           # all clients move to new keys every 400 ms
//! ttl 30                  # this percentage of the puts below /keys expires
//! large 10                # this percentage of the puts below /keys has 300 kB
//! touch 10                # this percentage of the writes below /keys is a touch, with or without a fleet
//! update 30               # likewise for puts that keep an expiry, and conditions on one; some writes name their siblings
//! chain                   # half of the conditional writes and reads go to keys that nothing else writes
//! locks                   # clients compete for a lock of 3 s, and the clocks keep changing
//! locks 20                # the same, with a lock of 20 s
//! level 5 0 1 2           # nodes 0 to 2 run at protocol level 5 until their `upgrade` line, or without one until they restart
//! level-3 2               # the same as `level 3 2`; likewise `level-4`, and `outdated` for level 2
//! gossipsub               # the nodes with even numbers run an earlier release, which spreads blocks by gossipsub
//! explicit-quorum         # conditional writes ask for the `quorum` with require(k), instead of by default
//! default-durability      # no client asks for one disk
//! edge 3 writable         # node 3 is an edge replica of all databases; or read-only
//! site 3 4                # nodes 3 and 4 are tills of one site, whose grant keeps changing
//! send-interval 5         # edge replicas hold their blocks for 5 s
//! counters                # every node adds to a counter, with or without a fleet
//! zones a b c a           # the zones of nodes 0 to 3; no change of voters may use fewer zones, so each must keep a member
//! far 2 50                # the links of node 2 take 50 ms longer each way
//! max-open 1              # members close idle databases beyond this number
//! quiet 20 80 reads       # from 20 s to 80 s clients only read; or do nothing
//! purge 3                 # a random node purges a database every 3 s on average, with or without a fleet
//! repair 40               # without a fleet or a group: a node repairs from the peer of 40 % of its new streams
//! expect watch 3          # those watches deliver each confirmed write within 3 s; implies `readers`
//! expect no-copy          # no member claims a database after the clients have started
//! expect stable           # no member changes its view or its readiness after the clients have started
//! expect one-winner       # no two if-absent puts of a key are confirmed, even in different views
//! expect one-plain-attempt  # no request gets two, although a proxy repeats the calls of every fifth client
//! expect time             # at most one clock is wrong, and no node reads, writes or deletes by it
//! 40  hang h0 5           # its fsyncs hang for 5 s
//! 40  require h0 1        # sets the write quorum of the first database
//! 40  if-absent h0        # a conditional put, always of the same key; another through that member is a retry
//! 40  invite 0 3 4        # nodes 3 and 4 race for one invitation of member 0; the loser gets another
//! 40  upgrade 2 1         # node 2 says good-bye, and is back with the current release after 1 s
//! 40  call 1 put /k x     # a call like a client's; `scripted_calls.rs` has its forms
//! 40  remove h0           # deletes the key of `write` and `read`
//! ```

use std::ops::Range;

use hoarder_proto::names::Zone;

use super::drill::Drill;
use super::scripted_calls::ScriptedCall;
use super::upgrades::Upgrades;
use super::who;
use crate::observe::NodeId;
use crate::script::{time, words};
use crate::time::Time;

/// A directive that runs at a given time.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Step {
    Require(NodeId, u8),
    IfAbsent(NodeId),
    Remove(NodeId),
    Hang(NodeId, Time),
    Invite(NodeId, [NodeId; 2]),
    /// The node, and how long it is down.
    Upgrade(NodeId, Time),
    /// An index into the script's calls.
    Call(usize),
}

/// A step, and when it runs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimedStep {
    pub(crate) at: Time,
    pub(crate) step: Step,
}

/// The edge replica of a script.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EdgeDirective {
    pub(crate) node: NodeId,
    pub(crate) read_only: bool,
}

/// A distant node, and what that adds to its links.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FarNode {
    pub(crate) node: NodeId,
    pub(crate) delay: Time,
}

/// A drill, and the earliest time of its fault.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlannedDrill {
    pub(crate) drill: Drill,
    pub(crate) earliest: Time,
}

/// The level of service that a scenario demands.
#[derive(Debug, Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub(crate) struct Expectations {
    pub(crate) plain: Option<Time>,
    pub(crate) conditional: Option<Time>,
    pub(crate) watch: Option<Time>,
    pub(crate) no_copy: bool,
    pub(crate) stable: bool,
    pub(crate) one_winner: bool,
    pub(crate) one_plain_attempt: bool,
    pub(crate) time: bool,
}

impl Expectations {
    fn add(&mut self, words: &[&str]) -> Option<()> {
        match words {
            ["plain", limit] => self.plain = Some(time(limit)?),
            ["conditional", limit] => self.conditional = Some(time(limit)?),
            ["time"] => self.time = true,
            ["no-copy"] => self.no_copy = true,
            ["one-plain-attempt"] => self.one_plain_attempt = true,
            ["one-winner"] => self.one_winner = true,
            ["stable"] => self.stable = true,
            _ => return None,
        }
        Some(())
    }

    /// Whether calls have a time limit. Each client then makes one kind of call through one member, so that it cannot hide
    /// an outage by moving to another member.
    pub(crate) fn limits_latency(&self) -> bool {
        self.plain.is_some() || self.conditional.is_some()
    }
}

/// The directives of one script.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub(crate) struct Directives {
    pub(crate) quorum: Option<u8>,
    pub(crate) readers: bool,
    pub(crate) defaults: bool,
    pub(crate) mix: bool,
    pub(crate) partitioned: bool,
    pub(crate) chain: bool,
    pub(crate) gossipsub: bool,
    pub(crate) locks: bool,
    pub(crate) lock_seconds: Option<u64>,
    pub(crate) explicit_quorum: bool,
    pub(crate) default_durability: bool,
    pub(crate) upgrades: Upgrades,
    /// All clients move to new keys this often, so that no later write hides a lost value. 0 means never.
    pub(crate) move_keys_ms: u64,
    pub(crate) touch_percent: u64,
    pub(crate) large_percent: u64,
    pub(crate) update_percent: u64,
    pub(crate) ttl_percent: u64,
    pub(crate) edge: Option<EdgeDirective>,
    pub(crate) site: Vec<NodeId>,
    pub(crate) send_interval: Time,
    pub(crate) counters: bool,
    /// By node.
    pub(crate) zones: Vec<Zone>,
    pub(crate) far: Option<FarNode>,
    pub(crate) max_open: Option<usize>,
    pub(crate) quiet: Range<Time>,
    pub(crate) quiet_reads: bool,
    pub(crate) purge: Option<Time>,
    /// The share of new streams over which a standalone peer repairs its copy.
    pub(crate) repair_percent: Option<u64>,
    pub(crate) drill: Option<PlannedDrill>,
    pub(crate) expect: Expectations,
    pub(crate) steps: Vec<TimedStep>,
    pub(crate) calls: Vec<ScriptedCall>,
}

impl Directives {
    /// Collects the directives and skips all other lines, which [`crate::script::Script::parse`] validates.
    pub(crate) fn of(script: &str) -> Self {
        let mut directives = Self::default();
        for line in script.lines() {
            directives.add(&words(line));
        }
        directives
    }

    pub(crate) fn is_directive(words: &[&str]) -> bool {
        Self::default().add(words).is_some()
    }

    fn schedule(&mut self, at: Time, step: Step) {
        self.steps.push(TimedStep { at, step });
    }

    fn add(&mut self, words: &[&str]) -> Option<()> {
        match words {
            ["quorum", quorum] => self.quorum = Some(quorum.parse().ok()?),
            ["drill", fault, at] => {
                self.drill = Some(PlannedDrill {
                    drill: Drill::named(fault)?,
                    earliest: time(at)?,
                });
            }
            ["defaults"] => self.defaults = true,
            ["partitioned"] => self.partitioned = true,
            ["mix"] => self.mix = true,
            ["locks"] => self.locks = true,
            ["locks", seconds] => {
                self.locks = true;
                self.lock_seconds = Some(seconds.parse().ok()?);
            }
            ["gossipsub"] => self.gossipsub = true,
            ["chain"] => self.chain = true,
            ["explicit-quorum"] => self.explicit_quorum = true,
            ["level", level, nodes @ ..] => self.upgrades.start_at(level.parse().ok()?, nodes)?,
            ["level-4", node] => self.upgrades.start_at(4, &[node])?,
            ["level-3", node] => self.upgrades.start_at(3, &[node])?,
            ["outdated", node] => self.upgrades.start_at(2, &[node])?,
            [at, "upgrade", node, seconds] => {
                let at = time(at)?;
                let node = node.parse().ok()?;
                self.schedule(at, Step::Upgrade(node, time(seconds)?));
                self.upgrades.times.insert(node, at);
            }
            ["default-durability"] => self.default_durability = true,
            ["move-keys", ms] => self.move_keys_ms = ms.parse().ok()?,
            ["large", percent] => self.large_percent = percent.parse().ok()?,
            ["touch", percent] => self.touch_percent = percent.parse().ok()?,
            ["update", percent] => self.update_percent = percent.parse().ok()?,
            [at, "hang", node, seconds] => {
                self.schedule(time(at)?, Step::Hang(who(node)?, time(seconds)?));
            }
            ["ttl", percent] => self.ttl_percent = percent.parse().ok()?,
            ["edge", node, access @ ("writable" | "read-only")] => {
                self.edge = Some(EdgeDirective {
                    node: node.parse().ok()?,
                    read_only: *access == "read-only",
                });
            }
            ["site", tills @ ..] => {
                self.site = tills
                    .iter()
                    .map(|till| till.parse().ok())
                    .collect::<Option<_>>()?;
            }
            ["send-interval", seconds] => self.send_interval = time(seconds)?,
            ["counters"] => self.counters = true,
            ["zones", zones @ ..] => {
                self.zones = zones
                    .iter()
                    .map(|zone| zone.parse().ok())
                    .collect::<Option<_>>()?;
            }
            ["far", node, ms] => {
                self.far = Some(FarNode {
                    node: node.parse().ok()?,
                    delay: Time::ms(ms.parse().ok()?),
                });
            }
            ["max-open", databases] => self.max_open = Some(databases.parse().ok()?),
            ["quiet", from, to, calls @ ("reads" | "nothing")] => {
                self.quiet = time(from)?..time(to)?;
                self.quiet_reads = *calls == "reads";
            }
            ["purge", interval] => {
                self.purge = Some(time(interval).filter(|&Time(micros)| micros > 0)?);
            }
            ["repair", percent] => self.repair_percent = Some(percent.parse().ok()?),
            ["readers"] => self.readers = true,
            ["expect", "watch", limit] => {
                self.expect.watch = Some(time(limit)?);
                self.readers = true;
            }
            ["expect", expectation @ ..] => self.expect.add(expectation)?,
            [at, "require", node, quorum] => {
                self.schedule(time(at)?, Step::Require(who(node)?, quorum.parse().ok()?));
            }
            [at, "if-absent", node] => self.schedule(time(at)?, Step::IfAbsent(who(node)?)),
            [at, "invite", issuer, one, other] => {
                let joiners = [one.parse().ok()?, other.parse().ok()?];
                self.schedule(time(at)?, Step::Invite(issuer.parse().ok()?, joiners));
            }
            [at, "call", call @ ..] => {
                self.schedule(time(at)?, Step::Call(self.calls.len()));
                self.calls.push(ScriptedCall::parse(call)?);
            }
            [at, "remove", node] => self.schedule(time(at)?, Step::Remove(who(node)?)),
            _ => return None,
        }
        Some(())
    }
}
