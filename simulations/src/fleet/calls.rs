//! Encodes the calls of clients as a real member does, and finds the call that a reply belongs to.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::internal::{PlainAttempt, Write, WriteOp};
use crdt::{DatabaseName, RequestId, WallTime};
use hoarder_proto::internal::{Ordering, Submission, WriteMode, forwarded_operation, submit_write};
use hoarder_proto::wire::{Answer, Code, Get, Operation};

use super::clients::SCRIPTED;
use super::{Asked, FleetObservation};
use crate::maintenance::Callback;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

/// The client of [`World::call_then`].
pub(super) const CALLBACK_CLIENT: usize = SCRIPTED - 3;

/// A member's reply to a call.
#[derive(Debug)]
pub(crate) struct CallReply {
    pub(crate) code: Code,
    pub(crate) answer: Answer,
}

/// The member that has forwarded a call, and its own number for it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ForwardedCall {
    sender: NodeId,
    call: u64,
}

/// When a request's first attempt began, and at which member.
#[derive(Debug, Clone, Copy)]
struct FirstAttempt {
    began: Time,
    node: NodeId,
}

/// What repeats a write, and what it says about the earlier attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeater {
    /// A client that names the member of its first attempt, and gives the age of a retry.
    Client,
    /// A client that names no member.
    ReleasedClient,
    /// A proxy, which repeats a client's first attempt unchanged.
    Proxy,
}

/// The numbers of the calls, by what a message says about them.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// Several calls may share a request id, with different durabilities.
    by_request: BTreeMap<RequestId, Vec<u64>>,
    by_token: BTreeMap<u64, u64>,
    forwarded: BTreeMap<ForwardedCall, u64>,
    /// The ops of the calls whose `Asked` may show only an approximation.
    pub(super) ops: BTreeMap<u64, Vec<WriteOp>>,
    /// The reads that are gets. The others return all siblings at and below their key; see [`super::listing`].
    pub(super) gets: BTreeSet<u64>,
    /// The scripted calls whose next attempt comes from a [`Repeater::Proxy`].
    pub(super) repeats: BTreeSet<u64>,
    first_attempts: BTreeMap<RequestId, FirstAttempt>,
    /// The calls that their members are to retry, by token, until the member takes them.
    pub(super) submissions: BTreeMap<u64, Submission>,
    /// What continues after each call of [`World::call_then`], by token.
    pub(super) callbacks: BTreeMap<u64, Callback<CallReply>>,
}

impl World {
    /// Makes a call that the member retries until its deadline, as the methods of `Fleet` do. `then` gets the response, unless the
    /// process ends first. Returns `None` if the member cannot take the call.
    pub(crate) fn call_then(
        &mut self,
        node: NodeId,
        mut asked: Asked,
        then: impl FnOnce(&mut Self, Code, Answer) + 'static,
    ) -> Option<()> {
        let number = asked.number;
        let since = self.now;
        asked.client = CALLBACK_CLIENT;
        self.fleet.asked.insert(number, asked.clone());
        let token = self.fleet.number();
        self.call_fleet(node, token, number).then_some(())?;
        let replied = move |world: &mut Self, CallReply { code, answer }| {
            world.observe_fleet(&FleetObservation::Answered {
                node,
                asked: &asked,
                since,
                code,
                answer: &answer,
            });
            then(world, code, answer);
        };
        self.fleet
            .calls
            .callbacks
            .insert(token, Callback::new(replied));
        Some(())
    }
}

impl Calls {
    /// Records an attempt.
    pub(super) fn begin(&mut self, token: u64, asked: &Asked) {
        self.by_token.insert(token, asked.number);
        let numbers = self.by_request.entry(asked.request).or_default();
        if !numbers.contains(&asked.number) {
            numbers.push(asked.number);
        }
    }

    /// Sets what a call says about its request's earlier attempts.
    pub(super) fn describe_attempt(
        &mut self,
        call: &mut Submission,
        by: Repeater,
        node: NodeId,
        now: Time,
    ) {
        let attempt = FirstAttempt { began: now, node };
        let first = *self.first_attempts.entry(call.request).or_insert(attempt);
        call.age =
            (first.began < now && by != Repeater::Proxy).then(|| now.since(first.began).duration());
        call.plain = match by {
            Repeater::ReleasedClient => PlainAttempt::Never,
            _ if node == first.node => PlainAttempt::This,
            _ => PlainAttempt::Another,
        };
    }

    /// The call that a member replies to.
    pub(super) fn end(&mut self, token: u64) -> Option<u64> {
        self.by_token.remove(&token)
    }

    /// Records a `Call` frame, if it forwards a client's write.
    pub(super) fn forward(
        &mut self,
        sender: NodeId,
        call: u64,
        request: RequestId,
        body: &Bytes,
        asked: &BTreeMap<u64, Asked>,
    ) -> Option<()> {
        let mut numbers = self.by_request.get(&request)?.iter();
        let Operation::Write { durability, .. } = forwarded_operation(body.clone())? else {
            return None;
        };
        let is_it = |number: &&u64| {
            asked
                .get(*number)
                .is_some_and(|it| it.durability == durability)
        };
        self.forwarded
            .insert(ForwardedCall { sender, call }, *numbers.rfind(is_it)?);
        Some(())
    }

    /// The call that a `Reply` frame to this member belongs to.
    pub(super) fn forwarded(&self, sender: NodeId, call: u64) -> Option<u64> {
        self.forwarded.get(&ForwardedCall { sender, call }).copied()
    }

    /// A call as its member submits it. Times to live count from `now`.
    pub(super) fn encode(
        &self,
        asked: &Asked,
        name: &DatabaseName,
        stale: bool,
        now: WallTime,
    ) -> Option<Submission> {
        if let Some(key) = &asked.read {
            let payload = if self.gets.contains(&asked.number) {
                let key = key.clone();
                let at = None;
                let wait_ms = 0;
                Get { key, at, wait_ms }.encode()
            } else {
                Bytes::copy_from_slice(key.as_str().as_bytes())
            };
            return Some(Submission {
                name: name.clone(),
                request: asked.request,
                operation: Operation::Read {
                    stale: asked.stale,
                    confirmed: asked.is_confirmed_read(),
                    payload,
                },
                prefers_agreement: false,
                plain: PlainAttempt::Never,
                age: None,
                is_revocable: false,
            });
        }
        let mode = WriteMode {
            durability: asked.durability,
            ordering: if asked.conditional {
                Ordering::Agreed
            } else {
                Ordering::Default
            },
            attempt: false,
            stale,
        };
        let mut write = Write::from_local(asked.ops.clone(), None);
        if let Some(exact) = self.ops.get(&asked.number) {
            write.ops.clone_from(exact);
        }
        submit_write(name, asked.request, &write, mode, now).ok()
    }
}
