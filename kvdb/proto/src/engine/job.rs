//! Runs one database's share of a turn on its replica, and maps the effects to replies.

use std::ops::Range;

use crdt::internal::QueuedWrite;
use crdt::{Block, Effect, Env, Input, Replica, SnapshotWrite, Source, Token, Turn, View};

use super::join::Staging;
use super::turn::{Few, Reply, TurnEnv};
use super::types::{Delivery, Truncated, WriteError, Written};

/// An item that belongs to the turn's task and reply at `index`.
#[derive(Debug)]
pub(super) struct Indexed<T> {
    pub(super) index: usize,
    pub(super) item: T,
}

/// One database's work of a turn.
#[derive(Debug, Default)]
pub(super) struct Job {
    pub(super) writes: Vec<QueuedWrite>,
    pub(super) deliveries: Few<Incoming>,
    pub(super) stages: Vec<Indexed<SnapshotWrite>>,
    pub(super) truncations: Vec<Truncation>,
    pub(super) forgets: Vec<Indexed<Input>>,
    pub(super) sync: bool,
}

#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) index: usize,
    pub(super) blocks: Vec<Block>,
    pub(super) source: Source,
}

#[derive(Debug)]
pub(super) struct Truncation {
    pub(super) token: Token,
    /// The last revision to drop.
    pub(super) through: u64,
    /// The maximum number of blocks to drop.
    pub(super) limit: usize,
}

/// What the engine must still record after a committed job's effects have become replies.
pub(super) struct Completed {
    /// Locally created blocks.
    pub(super) sealed: Vec<Block>,
    /// Whether the job merged received blocks, which now wait for a sync.
    pub(super) owes_sync: bool,
    /// The staging writes, each with the index of its reply, which is not yet set.
    pub(super) stages: Vec<Indexed<Staging>>,
}

/// The index of a delivery's reply, and the delivery's range in the step's effects.
#[derive(Debug)]
struct DeliverySlot {
    index: usize,
    effects: Range<usize>,
}

/// The indexes of the replies that one database's step must fill.
#[derive(Debug)]
pub(super) struct ReplySlots {
    writes: Few<usize>,
    truncations: Vec<usize>,
    stages: Vec<Indexed<Staging>>,
    forgets: Vec<usize>,
    deliveries: Few<DeliverySlot>,
}

impl ReplySlots {
    pub(super) fn of(job: &Job) -> Self {
        let writes = job.writes.iter().map(|it| index_of(it.token)).collect();
        let truncations = job
            .truncations
            .iter()
            .map(|truncation| index_of(truncation.token))
            .collect();
        let stages = job
            .stages
            .iter()
            .map(|stage| Indexed {
                index: stage.index,
                item: Staging::of(&stage.item),
            })
            .collect();
        let forgets = job.forgets.iter().map(|it| it.index).collect();
        let deliveries = job
            .deliveries
            .iter()
            .map(|incoming| DeliverySlot {
                index: incoming.index,
                effects: 0..0,
            })
            .collect();
        Self {
            writes,
            truncations,
            stages,
            forgets,
            deliveries,
        }
    }

    pub(super) fn run<V: View>(
        &mut self,
        job: Job,
        replica: &mut Replica,
        env: &mut TurnEnv<'_>,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let mut env = Env {
            now: env.now,
            signer: env.signer,
            random: &mut *env.random,
        };
        if !job.writes.is_empty() {
            replica.handle_writes(job.writes, &mut env, view, turn)?;
        }
        for (incoming, slot) in job.deliveries.into_iter().zip(&mut self.deliveries) {
            let Incoming { blocks, source, .. } = incoming;
            let start = turn.effects();
            replica.handle(Input::Blocks { blocks, source }, &mut env, view, turn)?;
            slot.effects = start..turn.effects();
        }
        job.stages.into_iter().for_each(|it| turn.stage(it.item));
        for Truncation {
            token,
            through,
            limit,
        } in job.truncations
        {
            let input = Input::Truncate {
                token,
                through,
                limit,
            };
            replica.handle(input, &mut env, view, turn)?;
        }
        for forget in job.forgets {
            replica.handle(forget.item, &mut env, view, turn)?;
        }
        Ok(())
    }

    /// Drains the effects of the committed step into replies.
    pub(super) fn complete(
        self,
        effects: &mut Vec<Effect>,
        replies: &mut [Option<Reply>],
    ) -> Completed {
        let mut deliveries: Few<(DeliverySlot, Delivery)> = self
            .deliveries
            .into_iter()
            .map(|slot| (slot, Delivery::default()))
            .collect();
        let mut current = deliveries.iter_mut().peekable();
        let mut sealed = Vec::new();
        let mut owes_sync = false;
        for (at, effect) in effects.drain(..).enumerate() {
            while current
                .next_if(|(slot, _)| slot.effects.end <= at)
                .is_some()
            {}
            let delivery = current
                .peek_mut()
                .filter(|(slot, _)| slot.effects.contains(&at))
                .map(|(_, delivery)| delivery);
            match (effect, delivery) {
                (Effect::Written { token, outcome }, _) => {
                    let written = Written {
                        dot: outcome.dot,
                        ops: outcome.ops,
                    };
                    set(replies, index_of(token), Reply::Written(Ok(written)));
                }
                (Effect::Refused { token, refusal }, _) => set(
                    replies,
                    index_of(token),
                    Reply::Written(Err(refusal.into())),
                ),
                (Effect::Forgotten { token, requests }, _) => {
                    set(replies, index_of(token), Reply::Forgotten(Ok(requests)));
                }
                (
                    Effect::Truncated {
                        token,
                        blocks,
                        bytes,
                        log_floor,
                    },
                    _,
                ) => {
                    let done = Truncated {
                        blocks,
                        bytes,
                        log_floor,
                    };
                    set(replies, index_of(token), Reply::Truncated(Ok(done)));
                }
                (Effect::Sealed { block, .. }, _) => sealed.push(block),
                (Effect::Merged { source, .. }, Some(delivery)) => {
                    delivery.merged += 1;
                    // No peer waits for an acknowledgement of a proposal's blocks; the member decides when to sync them.
                    owes_sync |= source != Source::PROPOSAL;
                }
                (Effect::Duplicate { .. }, Some(delivery)) => delivery.duplicates += 1,
                (Effect::Held { .. }, Some(delivery)) => delivery.held += 1,
                (Effect::Dropped { .. }, Some(delivery)) => delivery.dropped += 1,
                (Effect::Disagreement { dot, .. }, Some(delivery)) => {
                    delivery.disagreements.push(dot);
                }
                // A local write can unblock pending blocks. They belong to no delivery, but still need a sync.
                (Effect::Merged { .. }, None) => owes_sync = true,
                (_, None) => {}
            }
        }
        for (slot, delivery) in deliveries {
            set(replies, slot.index, Reply::Delivered(Ok(delivery)));
        }
        Completed {
            sealed,
            owes_sync,
            stages: self.stages,
        }
    }

    /// Rejects the job's writes and blocks. The blocks are reported as dropped, so that replication delivers them again.
    pub(super) fn refuse(&mut self, job: &mut Job, replies: &mut [Option<Reply>]) {
        job.writes.clear();
        for index in std::mem::take(&mut self.writes) {
            set(replies, index, Reply::Written(Err(WriteError::Repairing)));
        }
        self.deliveries.clear();
        for Incoming { index, blocks, .. } in std::mem::take(&mut job.deliveries) {
            let delivery = Delivery {
                dropped: blocks.len(),
                ..Delivery::default()
            };
            set(replies, index, Reply::Delivered(Ok(delivery)));
        }
    }

    pub(super) fn fail(self, error: &WriteError, replies: &mut [Option<Reply>]) {
        for index in self.writes {
            set(replies, index, Reply::Written(Err(error.clone())));
        }
        for Indexed { index, .. } in self.stages {
            set(replies, index, Reply::Done(Err(error.clone())));
        }
        for index in self.truncations {
            set(replies, index, Reply::Truncated(Err(error.clone())));
        }
        for index in self.forgets {
            set(replies, index, Reply::Forgotten(Err(error.clone())));
        }
        for DeliverySlot { index, .. } in self.deliveries {
            set(replies, index, Reply::Delivered(Err(error.clone())));
        }
    }
}

pub(super) fn set(replies: &mut [Option<Reply>], index: usize, reply: Reply) {
    if let Some(slot) = replies.get_mut(index) {
        *slot = Some(reply);
    }
}

/// Tokens are indexes of the turn's work.
fn index_of(token: Token) -> usize {
    usize::try_from(token.0).unwrap_or(usize::MAX)
}
