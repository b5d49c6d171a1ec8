//! The receiver's pass over one view: which ranges to survey, compare and list next, and which values to fetch.
//!
//! An item stays at the front of its queue until its response has arrived, so a lost request is simply made again.

use std::collections::VecDeque;

use crdt::internal::mirror::{
    Goal, LEAF_ENTRIES, Listed, Listing, MAX_COMPARED_ENTRIES, Request, Response, Span, Split,
    Surveyed, TOP_ENTRIES, Verdict, Wanted,
};

use crate::engine::mirror::Received;
use crate::limits::replication::{MAX_ASKED_BYTES, MAX_ASKED_ITEMS};

/// Maximum ranges to divide in one survey, a read that summarizes parts of the local mirror.
const MAX_SPLITS: usize = 64;
/// The expected response bytes per range or value, which limits the items in a request. The sender may exhaust its budget before the last
/// items.
const BUDGET_PER_ITEM: usize = 512;
/// As `BUDGET_PER_ITEM`, per range of a comparison, whose request is larger than its response.
const BUDGET_PER_SUMMARY: usize = 64;

/// A response that does not match its request.
#[derive(Debug)]
pub struct Unexpected;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Queue {
    Compare,
    List,
    Values,
}

/// The items of the outstanding request that still have no response.
#[derive(Debug)]
struct AskedItems {
    queue: Queue,
    left: usize,
}

/// The state of one pass.
#[derive(Debug)]
pub struct Pass {
    /// The ranges still to divide. Subranges come first (depth first), which bounds the queues.
    splits: VecDeque<Split>,
    is_surveying: bool,
    compared: VecDeque<Surveyed>,
    listed: VecDeque<Listing>,
    wanted: VecDeque<Wanted>,
    asked: Option<AskedItems>,
    /// The number of the sender's siblings in the ranges that are done, because they were equal or have been listed.
    siblings: u64,
    /// Listings carry values. Otherwise the receiver asks for those that it needs.
    lists_values: bool,
}

impl Default for Pass {
    fn default() -> Self {
        let span = Span::ALL;
        let size = TOP_ENTRIES;
        Self {
            splits: [Split { span, size }].into(),
            is_surveying: false,
            compared: VecDeque::new(),
            listed: VecDeque::new(),
            wanted: VecDeque::new(),
            asked: None,
            siblings: 0,
            lists_values: true,
        }
    }
}

impl Pass {
    pub(super) fn new(goal: Goal) -> Self {
        let lists_values = !matches!(goal, Goal::RebaseInPlace(_));
        Self {
            lists_values,
            ..Self::default()
        }
    }

    /// Whether all queues are empty. Staging a received listing can still reveal missing values, which adds work.
    pub fn is_done(&self) -> bool {
        !self.is_surveying
            && self.splits.is_empty()
            && self.compared.is_empty()
            && self.listed.is_empty()
            && self.wanted.is_empty()
    }

    /// An estimate of the remaining keys. It is inexact because progress is counted in siblings.
    pub(super) fn keys_left(&self, keys: u64) -> u64 {
        (keys.saturating_sub(self.siblings) + self.wanted.len() as u64).min(keys)
    }

    /// The parts of the mirror to read next.
    pub fn next_survey(&mut self) -> Option<Vec<Split>> {
        let is_ahead = self.compared.len() + self.listed.len() >= MAX_ASKED_ITEMS;
        if self.is_surveying || is_ahead {
            return None;
        }
        let mut splits = vec![self.splits.pop_front()?];
        while splits.len() < MAX_SPLITS
            && self.splits.front().is_some_and(|it| it.size < TOP_ENTRIES)
        {
            splits.extend(self.splits.pop_front());
        }
        self.is_surveying = true;
        Some(splits)
    }

    /// Takes the result of a survey: the summarized parts, and the ranges that remain to be divided.
    pub fn surveyed(&mut self, parts: Vec<Surveyed>, rest: Vec<Split>) {
        self.is_surveying = false;
        self.splits.extend(rest);
        for part in parts {
            if part.is_unfinished || (part.summary.count == 0 && part.size == 0) {
                self.judge(part, Verdict::Differs);
            } else {
                self.compared.push_back(part);
            }
        }
    }

    fn judge(&mut self, part: Surveyed, verdict: Verdict) {
        let span = part.summary.span;
        match verdict {
            Verdict::Equal => self.siblings += part.siblings,
            _ if part.size <= LEAF_ENTRIES => {
                let mirrored = part.hashes;
                let omitted = self.lists_values.then_some(part.values);
                self.listed.push_back(Listing {
                    span,
                    mirrored,
                    omitted,
                });
            }
            Verdict::Sparse => {
                let mirrored = Vec::new();
                let omitted = None;
                self.listed.push_back(Listing {
                    span,
                    mirrored,
                    omitted,
                });
            }
            Verdict::Differs => {
                let size = part.size.div_ceil(LEAF_ENTRIES).max(LEAF_ENTRIES);
                self.splits.push_front(Split { span, size });
            }
        }
    }

    /// Queues values that the engine has found missing.
    pub fn want(&mut self, values: Vec<Wanted>) {
        self.wanted.extend(values);
    }

    /// Builds the next request, which replaces any outstanding one. Values come first, so that their queue stays short.
    pub fn next_request(&mut self, budget: usize) -> Option<Request> {
        let limit = |each: usize| (budget / each).clamp(1, MAX_ASKED_ITEMS);
        let bytes = budget.min(MAX_ASKED_BYTES) as u64;
        let len = |span: &Span| (span.start.len() + span.end.len()) as u64;
        let (queue, request) = if !self.wanted.is_empty() {
            let all = within(
                self.wanted.iter(),
                |wanted| wanted.key.as_bytes().len() as u64,
                bytes,
            );
            let all = within(
                all,
                |wanted| u64::from(wanted.len - wanted.offset),
                budget as u64,
            );
            let all = all.take(limit(BUDGET_PER_ITEM)).cloned();
            (Queue::Values, Request::Values(all.collect()))
        } else if !self.listed.is_empty() {
            let all = within(self.listed.iter(), |it| len(&it.span), bytes);
            let all = all.take(limit(BUDGET_PER_ITEM)).cloned();
            (Queue::List, Request::List(all.collect()))
        } else {
            self.compared.front()?;
            let all = self.compared.iter().map(|it| &it.summary);
            let all = within(all, |it| len(&it.span), bytes);
            let all = within(all, |it| it.count, MAX_COMPARED_ENTRIES - TOP_ENTRIES);
            let all = all.take(limit(BUDGET_PER_SUMMARY)).cloned();
            (Queue::Compare, Request::Compare(all.collect()))
        };
        let left = crate::wire::catch_up::items(&request);
        self.asked = Some(AskedItems { queue, left });
        Some(request)
    }

    /// Processes one frame of the response, and returns the records to stage.
    ///
    /// # Errors
    /// The response does not match the outstanding request.
    pub fn receive(&mut self, response: Response) -> Result<Vec<Received>, Unexpected> {
        let mut received = Vec::new();
        match response {
            Response::Verdicts(all) => {
                for verdict in all {
                    *self.left(Queue::Compare)? -= 1;
                    let part = self.compared.pop_front().ok_or(Unexpected)?;
                    self.judge(part, verdict);
                }
            }
            Response::Listed(all) => {
                for listed in all {
                    received.push(self.take_listed(listed)?);
                }
            }
            Response::Pieces(all) => {
                for piece in all {
                    self.left(Queue::Values)?;
                    let value = self.wanted.front_mut().ok_or(Unexpected)?;
                    let len = u32::try_from(piece.len()).map_err(|_| Unexpected)?;
                    if !(1..=value.len - value.offset).contains(&len) {
                        return Err(Unexpected);
                    }
                    received.push(Received::Piece(value.clone(), piece));
                    value.offset += len;
                    if value.offset == value.len {
                        self.wanted.pop_front();
                        *self.left(Queue::Values)? -= 1;
                    }
                }
            }
        }
        Ok(received)
    }

    fn take_listed(
        &mut self,
        Listed {
            rest,
            equal,
            entries,
        }: Listed,
    ) -> Result<Received, Unexpected> {
        use crdt::internal::mirror::Entry::Sibling;
        self.left(Queue::List)?;
        let Listing {
            span: left,
            mirrored,
            ..
        } = self.listed.front_mut().ok_or(Unexpected)?;
        let equal = (0..u8::BITS)
            .zip(&*mirrored)
            .filter(|&(bit, _)| equal >> bit & 1 == 1);
        let equal: Vec<_> = equal.map(|(_, hash)| *hash).collect();
        let mut span = left.clone();
        match rest {
            Some(rest) if span.start < rest && rest < span.end => {
                left.start = rest.clone();
                span.end = rest;
            }
            Some(_) => return Err(Unexpected),
            None => {
                self.listed.pop_front();
                *self.left(Queue::List)? -= 1;
            }
        }
        let of_users = (entries.iter())
            .filter(|entry| matches!(entry, Sibling(key, ..) if !key.is_reserved()));
        self.siblings += (of_users.count() + equal.len()) as u64;
        Ok(Received::Listed(span, equal, entries))
    }

    /// The number of items of a queue that await their response, which is at least one.
    fn left(&mut self, queue: Queue) -> Result<&mut usize, Unexpected> {
        match &mut self.asked {
            Some(asked) if asked.queue == queue && asked.left > 0 => Ok(&mut asked.left),
            _ => Err(Unexpected),
        }
    }
}

/// The first items, until their weights have reached a limit.
fn within<'a, T: 'a>(
    items: impl Iterator<Item = &'a T>,
    weight: impl Fn(&T) -> u64,
    limit: u64,
) -> impl Iterator<Item = &'a T> {
    let mut sum = 0;
    items.take_while(move |element| {
        let has_room = sum < limit;
        sum += weight(element);
        has_room
    })
}
