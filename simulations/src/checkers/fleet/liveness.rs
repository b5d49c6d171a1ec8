//! Service continues: every call through a member that has not failed succeeds within the scenario's time limit, retries
//! included. A scenario can also forbid copying databases, and flapping.

use std::collections::{BTreeMap, BTreeSet};

use crdt::WriteRefusal;
use hoarder_proto::wire::{Answer, Code, Refusal};

use super::super::{Check, Model, Verdict};
use crate::fleet::{Asked, Directives, Expectations, FleetObservation, WATCH_CLIENT};
use crate::observe::{NodeId, Observation};
use crate::scenario::Scenario;
use crate::time::Time;

#[derive(Debug)]
struct Pending {
    node: NodeId,
    started: Time,
    limit: Time,
    text: String,
}

#[derive(Debug, Default)]
pub(super) struct Liveness {
    expect: Expectations,
    members: usize,
    clients_start: Time,
    has_fault: bool,
    healed: bool,
    pending: BTreeMap<u64, Pending>,
    /// Members that were stopped or frozen.
    failed: BTreeSet<NodeId>,
    /// Members that completed a call since the last fault. Without this an idle run would pass.
    serving: BTreeSet<NodeId>,
    completed: u64,
}

impl Liveness {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let expect = Directives::of(&scenario.script).expect;
        Self {
            expect,
            members: scenario.fleet.members,
            clients_start: Time::ms(scenario.fleet.start_ms),
            ..Self::default()
        }
    }

    fn request(&mut self, node: NodeId, asked: &Asked, started: Time) {
        let limit = if asked.client == WATCH_CLIENT {
            // A watch is sampled after its allowed lag, or when the listing then in progress ends.
            self.expect.watch.map(|lag| lag + lag)
        } else if asked.conditional {
            self.expect.conditional
        } else {
            self.expect.plain
        };
        if let Some(limit) = limit.filter(|_| !self.failed.contains(&node)) {
            self.pending.entry(asked.number).or_insert_with(|| Pending {
                node,
                started,
                limit,
                text: asked.text(),
            });
        }
    }

    fn response(&mut self, asked: &Asked, code: Code, answer: &Answer) {
        let succeeded = match code {
            Code::Done | Code::Absent => true,
            Code::Refused => {
                matches!(
                    Refusal::decode(answer.payload.clone()),
                    Ok(Refusal::Write(WriteRefusal::Condition { .. }))
                )
            }
            _ => false,
        };
        if succeeded && let Some(call) = self.pending.remove(&asked.number) {
            self.serving.insert(call.node);
            self.completed += 1;
        }
    }

    fn fault(&mut self, victim: Option<NodeId>) {
        self.has_fault = true;
        self.failed.extend(victim);
        self.pending.retain(|_, call| Some(call.node) != victim);
        self.serving.clear();
    }

    fn check_all_served(&self) -> Verdict {
        let idle = (0..self.members)
            .find(|node| !self.failed.contains(node) && !self.serving.contains(node));
        match idle.filter(|_| self.expect.limits_latency()) {
            Some(node) => Err(format!("n{node} completed no call after the last fault")),
            None => Ok(()),
        }
    }
}

impl Check for Liveness {
    fn name(&self) -> &'static str {
        "service continues"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        let now = model.now;
        if now < self.clients_start {
            return Ok(());
        }
        if let Some(Pending {
            node,
            started,
            limit,
            text,
        }) = self
            .pending
            .values()
            .find(|call| now > call.started + call.limit)
        {
            return Err(format!(
                "{text} through n{node}, started at {started} s, did not succeed within {limit} s"
            ));
        }
        match seen {
            Observation::Ended { node, .. } => self.fault(Some(*node)),
            Observation::Fault { node, .. } => self.fault(*node),
            Observation::Fleet(FleetObservation::Asked { node, asked, .. }) if !self.healed => {
                self.request(*node, asked, now);
            }
            Observation::Fleet(FleetObservation::Answered {
                asked,
                code,
                answer,
                ..
            }) => self.response(asked, *code, answer),
            Observation::Fleet(FleetObservation::Claims {
                node,
                database,
                joins: true,
                ..
            }) if self.expect.no_copy => {
                return Err(format!("n{node} starts to copy {database}"));
            }
            Observation::Fleet(
                FleetObservation::Ready { node, .. } | FleetObservation::ViewChanged { node, .. },
            ) if self.expect.stable => {
                return Err(format!("n{node} flaps: its view or its readiness changed"));
            }
            Observation::Healed => {
                self.healed = true;
                return self.check_all_served();
            }
            _ => {}
        }
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![("calls_within_limit", self.completed)]
    }
}
