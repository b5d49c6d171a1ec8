mod model;

use bytes::Bytes;
use crdt::internal::mirror::{
    Entry, Goal, Header, Listed, Request, Response, Span, Verdict, may_hold_values_of,
};
use crdt::internal::{Action as Op, Lifetime};
use crdt::snapshot::{SnapshotError, snapshot_head};
use crdt::testing::MemoryStore;
use crdt::testing::world::{database, key};
use crdt::{
    DatabaseId, Dot, ReplicaId, ReplicaState, RequestId, Sibling, SnapshotId, Stamp, Store as _,
    VersionVector, View as _,
};

use super::pass::Pass;
use super::server::{AskRequest, Effects, OpenRequest, Server};
use super::{Action, CatchUpFrame, MirrorStep, Moment, OpenedView, PeerId, Received, Refusal};
use crate as proto;
use crate::engine::types::SnapshotOutcome;
use crate::limits::replication::{MAX_VIEWS, VIEW_IDLE_TIMEOUT, VIEW_LIFETIME};
use crate::replication::PeerReplica;
use crate::replication::sync::Output;
use model::{Link, Node, check};

#[test]
fn any_sequence_of_passes_gives_the_state_of_the_blocks() {
    let seeds = std::env::var("SEEDS").map_or(60, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let mut store = MemoryStore::with_values_apart_above(512);
        store.create(database());
        check(store, database(), seed);
    }
}

fn put(at: usize, len: usize) -> (crdt::Key, Op) {
    let value = vec![7; len].into();
    (
        key(&format!("/key/{at:06}")),
        Op::Put(value, Lifetime::Forever),
    )
}

fn complete(link: &mut Link, node: &mut Node<MemoryStore>) {
    node.start(Goal::Join);
    while !link.advance(node, Goal::Join, 64 << 10) {}
}

#[test]
fn pass_costs_only_what_differs() {
    let [mut sender, mut receiver] = [1, 2].map(|number| Node::in_memory(database(), number));
    for batch in 0..100_u8 {
        let first = 50 * usize::from(batch);
        let ops = (first..first + 50).map(|at| put(at, 100));
        sender.write(ops.collect(), Some(RequestId([batch; 16])));
    }
    sender.write(vec![put(9_000, 200_000)], None);
    receiver.pull(&sender, usize::MAX);
    for at in (250..5_000).step_by(1_000) {
        sender.write(vec![put(at, 100), (put(at + 500, 0).0, Op::Delete)], None);
    }
    let touch = Op::Touch(Lifetime::For(1_000_000));
    sender.write(vec![(put(9_000, 0).0, touch)], None);

    let mut link = Link::to(&sender);
    complete(&mut link, &mut receiver);
    assert_eq!(link.values.len(), 5);
    assert!(link.bytes < 13_000, "{} bytes", link.bytes);
    assert_eq!(
        link.finish(&mut receiver, u64::MAX, |_| {}),
        SnapshotOutcome::Joined
    );
    let [theirs, ours] =
        [sender, receiver].map(|node| node.engine.replica(&database()).unwrap().meta().digest);
    assert_eq!(ours, theirs);
}

#[test]
fn join_stages_no_value_of_a_block_that_it_has_merged() {
    let [mut sender, mut receiver] = [1, 2].map(|number| Node::in_memory(database(), number));
    sender.write(vec![put(1, 100)], None);
    receiver.pull(&sender, usize::MAX);
    receiver.write(vec![(put(1, 0).0, Op::Delete)], None);
    let purged = receiver.engine.replica(&database()).unwrap().vv();
    sender.write(vec![put(2, 100)], None);

    complete(&mut Link::to(&sender), &mut receiver);
    let view = receiver.engine.store().view(&database()).unwrap();
    let Header { goal, merged, .. } =
        Header::decode(&view.staged().unwrap().unwrap().head).unwrap();
    let view = &view;
    let merged = &merged;
    let staged = crdt::internal::mirror::Mirror { view, goal, merged }
        .staged_values()
        .unwrap();
    assert_eq!(
        staged.iter().map(|(key, _)| key).collect::<Vec<_>>(),
        [&put(2, 0).0]
    );
    let head = view.staged().unwrap().unwrap().head;
    assert!(!may_hold_values_of(&head, &purged));
    assert!(may_hold_values_of(
        &head,
        &sender.engine.replica(&database()).unwrap().vv()
    ));
}

#[test]
fn invalid_entries_are_refused() {
    let entry = |at: &str, value: &'static str, sent: &'static str| {
        let replica = ReplicaId([1; 16]);
        let seq = 1;
        let sibling = Sibling::of(&key(at), Dot { replica, seq }, Stamp(1), value.into(), None);
        let value = Some(Bytes::from(sent));
        Entry::Sibling(key(at), Sibling { value, ..sibling }, 0)
    };
    let mut node = Node::in_memory(database(), 1);
    node.start(Goal::Join);
    let mut invalid = |span: Span, entries| {
        let step = MirrorStep::Take(vec![Received::Listed(span, Vec::new(), entries)]);
        node.step(step).invalid
    };
    let a = entry("/a", "x", "x");
    let b = entry("/b", "x", "x");
    assert_eq!(invalid(Span::ALL, vec![a.clone(), b.clone()]), None);
    let order = Some(SnapshotError::Order { what: "entries" });
    assert_eq!(invalid(Span::ALL, vec![b.clone(), a.clone()]), order);
    let end = b.position();
    assert_eq!(invalid(Span { end, ..Span::ALL }, vec![a, b]), order);
    let corrupt = invalid(Span::ALL, vec![entry("/c", "x", "y")]);
    assert!(
        matches!(corrupt, Some(SnapshotError::Check { .. })),
        "{corrupt:?}"
    );
}

#[test]
fn response_must_match_its_request() {
    let listed = |rest: Option<&'static [u8]>| {
        let rest = rest.map(Bytes::from_static);
        Listed {
            rest,
            ..Listed::default()
        }
    };
    for (response, is_valid) in [
        (
            Response::Listed(vec![listed(Some(&[2])), listed(None)]),
            true,
        ),
        (Response::Listed(vec![listed(None), listed(None)]), false),
        (
            Response::Listed(vec![listed(Some(&[2])), listed(Some(&[2]))]),
            false,
        ),
        (Response::Listed(vec![listed(Some(&[9]))]), false),
        (Response::Verdicts(vec![Verdict::Equal]), false),
        (Response::Pieces(vec!["x".into()]), false),
    ] {
        let node = Node::in_memory(database(), 1);
        let mut pass = Pass::default();
        let view = node.engine.store().view(&database()).unwrap();
        let splits = pass.next_survey().unwrap();
        let (parts, rest) =
            crate::replication::catch_up::survey(&view, Goal::Join, &splits).unwrap();
        pass.surveyed(parts, rest);
        assert!(matches!(pass.next_request(1_000), Some(Request::List(_))));
        assert_eq!(
            pass.receive(response.clone()).is_ok(),
            is_valid,
            "{response:?}"
        );
    }
}

#[derive(Default)]
struct Sender {
    server: Server,
    outputs: Vec<Output>,
    actions: Vec<Action>,
    now: Moment,
    views: u64,
    /// The blocks that new clients have.
    theirs: VersionVector,
}

impl Sender {
    fn call(&mut self, call: impl FnOnce(&mut Server, &mut Effects<'_>)) {
        let effects = &mut Effects {
            outputs: &mut self.outputs,
            actions: &mut self.actions,
            now: self.now,
        };
        call(&mut self.server, effects);
    }

    /// A new client of a database that has changed since the last one.
    fn open(&mut self, database: u16, is_copy: bool) -> Result<(PeerReplica, SnapshotId), Refusal> {
        self.views += 1;
        let [a, b] = database.to_be_bytes();
        let client = PeerReplica {
            peer: PeerId::random(),
            database: DatabaseId(std::array::from_fn(|index| if index == 0 { a } else { b })),
        };
        let revision = self.views;
        let id = SnapshotId {
            boot: 1,
            view: self.views,
        };
        let request = OpenRequest {
            first_copy: None,
            number: 1,
            is_copy,
            theirs: &self.theirs.clone(),
            revision,
            fresh: id,
        };
        self.call(|it, effects| it.open(client, &request, effects));
        if self.server.has_view(&id) {
            let head = snapshot_head(id, &ReplicaState::default());
            let vv = [(ReplicaId([1; 16]), revision)].into_iter().collect();
            self.call(|server, effects| {
                server.opened(id, Some(OpenedView { head, vv, revision }), effects);
            });
        }
        match self.actions.pop() {
            Some(Action::Send(_, _, CatchUpFrame::Opened(_, head))) => Ok((client, head.id)),
            Some(Action::Send(_, _, CatchUpFrame::Refused(_, reason))) => Err(reason),
            other => panic!("{other:?}"),
        }
    }

    /// Whether the read starts at once.
    fn ask(&mut self, (client, view): (PeerReplica, SnapshotId)) -> Result<bool, Refusal> {
        let ask = AskRequest {
            number: 2,
            request: Request::List(Vec::new()),
            budget: 1,
        };
        self.call(|it, effects| it.ask(client, view, ask, effects));
        match self.actions.pop() {
            Some(Action::Send(_, _, CatchUpFrame::Refused(_, reason))) => Err(reason),
            other => Ok(other.is_some()),
        }
    }

    fn open_views(&self) -> usize {
        let count = |is_open| {
            let all = self.outputs.iter();
            all.filter(|output| matches!(output, Output::OpenView { .. }) == is_open)
                .count()
        };
        count(true) - count(false)
    }
}

#[test]
fn any_number_of_replicas_share_a_few_views_and_never_delay_a_copy() {
    let mut sender = Sender::default();
    let replicas: Vec<_> = (0..50).map(|_| sender.open(0, false).unwrap()).collect();
    assert_eq!(sender.open_views(), 4);
    let started = replicas
        .iter()
        .filter(|replica| sender.ask(**replica) == Ok(true));
    assert_eq!(started.count(), 2);
    let copy = sender.open(0, true).unwrap();
    assert_eq!(sender.ask(copy), Ok(true));
}

#[test]
fn replica_that_is_ahead_of_four_views_waits_until_one_ends() {
    let mut sender = Sender::default();
    let [(client, view), ..] = [(); 4].map(|()| sender.open(0, false).unwrap());
    sender.theirs.raise(ReplicaId([1; 16]), 4);
    assert_eq!(sender.open(0, false), Err(Refusal::Busy));
    sender.call(|it, effects| it.release_view(client, view, effects));
    assert!(sender.open(0, false).is_ok());
    assert_eq!(sender.open_views(), 4);
}

#[test]
fn copy_evicts_the_view_of_a_replica() {
    let mut sender = Sender::default();
    let all =
        (0..MAX_VIEWS).map(|database| sender.open(database.try_into().unwrap(), false).unwrap());
    let replicas: Vec<_> = all.collect();
    assert_eq!(sender.open(9_000, false), Err(Refusal::Busy));
    assert!(sender.open(9_000, true).is_ok());
    assert_eq!(sender.open_views(), MAX_VIEWS);
    assert_eq!(sender.ask(replicas[0]), Err(Refusal::Expired));
}

#[test]
fn view_ends_however_busy_its_receiver_is() {
    let mut sender = Sender::default();
    let busy = sender.open(0, true).unwrap();
    let _idle = sender.open(1, true).unwrap();
    while sender.now < VIEW_LIFETIME {
        assert!(sender.ask(busy).is_ok());
        let open = 1 + usize::from(sender.now < VIEW_IDLE_TIMEOUT);
        assert_eq!(sender.open_views(), open);
        // The history after an idle view is still kept.
        assert_eq!(
            sender
                .server
                .views_of(DatabaseId(std::array::from_fn(|it| (it > 0).into())))
                .count(),
            1
        );
        sender.now += VIEW_IDLE_TIMEOUT / 2;
        sender.call(Server::tick);
    }
    assert_eq!((sender.open_views(), sender.server.wake()), (0, None));
    assert_eq!(sender.ask(busy), Err(Refusal::Expired));
}

#[test]
fn piece_of_a_value_does_not_keep_the_value_in_memory() {
    let mut sender = Node::in_memory(database(), 1);
    sender.write(vec![put(1, 100_000)], None);
    let view = sender.engine.store().view(&database()).unwrap();
    let key = put(1, 0).0;
    let dot = view.row(&key).unwrap().siblings()[0].dot;
    let stored = view.value(&key, &dot).unwrap().unwrap();
    let last_byte = crdt::internal::mirror::Wanted {
        key,
        dot,
        offset: 99_999,
        len: 100_000,
    };
    let request = Request::Values(vec![last_byte]);
    let state = view.state().unwrap();
    let frames = crdt::internal::mirror::respond(&view, &state, &request, 1_000, 1_000).unwrap();
    let [Response::Pieces(pieces)] = &frames[..] else {
        panic!("{frames:?}");
    };
    assert_eq!(pieces, &[stored.slice(99_999..)]);
    assert!(pieces[0].is_unique());
}
