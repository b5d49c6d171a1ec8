//! Runs the models' rebases in place, on an engine that may crash after any step.

use crdt::internal::mirror::{Goal, Listing, Omit, Request, Response, Span, respond};
use kvdb_proto::engine::internal::{MirrorStep, MirrorTask, Received, Screened, Task};
use kvdb_proto::engine::machine::{Engine, TurnEnv, Work};
use kvdb_proto::internal::PreparedSwitch;
use kvdb_proto::internal::{Authors, CopyRecord, Omissions, Switch, SwitchPlan, excluded_page};

use super::*;

const REFILL_BYTES: u64 = 10_000;

fn open(store: &MemoryStore, env: &mut TurnEnv<'_>) -> Engine<MemoryStore> {
    let mut engine = Engine::new(store.clone());
    engine.turn(vec![Work::Open(*DB)], env);
    engine
}

/// A pass that lists everything at once.
fn download(engine: &mut Engine<MemoryStore>, from: &impl View, omit: Omit, env: &mut TurnEnv<'_>) {
    let state = from.state().unwrap();
    let request = Request::List(vec![Listing {
        span: Span::ALL,
        mirrored: Vec::new(),
        omitted: Some(Vec::new()),
    }]);
    let Response::Listed(mut all) = respond(from, &state, &request, 1 << 30, 1 << 30)
        .unwrap()
        .remove(0)
    else {
        panic!("not a listing");
    };
    for step in [
        MirrorStep::Start {
            goal: Goal::RebaseInPlace(omit),
            witness: None,
            sender: Bytes::new(),
            keys: 0,
            is_fresh: true,
        },
        MirrorStep::Take(vec![Received::Listed(
            Span::ALL,
            Vec::new(),
            all.remove(0).entries,
        )]),
        MirrorStep::Finish(snapshot_head(SnapshotId { boot: 1, view: 1 }, &state), 0),
    ] {
        Screened::default().turn(
            engine,
            vec![Task::Mirror(MirrorTask::new(*DB, step).0)],
            env,
        );
    }
    while engine.joining() {
        engine.turn(Vec::new(), env);
    }
    assert!(engine.is_built(&DB));
}

impl Node {
    pub(super) fn record(&self) -> CopyRecord {
        let stored = CopyRecord::all(&self.records).unwrap().remove(&DB);
        let mut record = stored.unwrap_or_else(|| CopyRecord::new("shop".parse().unwrap(), 0));
        record.site = site();
        record
    }

    /// Brings the list of omitted values up to date.
    pub(super) fn omissions(&mut self, grant: &str) -> Option<Omissions> {
        if self.record().omissions.is_some() {
            Omissions::follow(&self.records, *DB, &scope(grant).add_only, &self.view()).unwrap();
        }
        let omissions = self.record().omissions;
        self.replica
            .set_omitted(omissions.as_ref().map(|it| &it.values));
        omissions
    }

    /// Returns the excluded writes, and the most bytes that the records have taken.
    pub(super) fn rebase_in_place(
        &mut self,
        holder: &Self,
        grant: &str,
        omit: Omit,
    ) -> (Vec<ExcludedWrite>, usize) {
        let mut record = self.record();
        let mut update = Update::new(&self.records, *DB);
        record.excluded = 0;
        record.lost = 0;
        self.held.save(&mut update, &mut record);
        update.commit(&record).unwrap();
        let mut random = StdRng::seed_from_u64(self.random.random());
        let env = &mut TurnEnv {
            now: self.now,
            signer: &FakeSigner([self.number; 32]),
            random: &mut || random.random(),
        };
        let revision = self.replica.meta().revision;
        let mut peak = 0;
        while self.replica.meta().revision == revision {
            let mut engine = open(&self.store, env);
            download(&mut engine, &holder.view(), omit, env);
            prepare_image(
                &self.records,
                *DB,
                &engine.store().view(&DB).unwrap(),
                REFILL_BYTES,
            )
            .unwrap();
            let plan = SwitchPlan {
                scope: scope(grant),
                fleet: holder.replica.vv(),
            };
            let mut switch = Switch::new(*DB, Some(PreparedSwitch { plan, revision }));
            while switch
                .step(&mut engine, &self.records, env)
                .unwrap()
                .is_some()
            {
                peak = peak.max(self.records.borrow().values().map(Bytes::len).sum());
                if switch.is_halfway() && self.random.random_ratio(1, 10) {
                    engine = open(engine.store(), env);
                    switch = Switch::new(*DB, None);
                }
            }
            self.store = engine.store().clone();
            self.replica = Self::open(self.number, &self.store);
        }
        assert!(
            self.blocks()
                .iter()
                .all(|block| scope(grant).permits(block))
        );
        self.held = HeldDeletes::load(&self.records, &DB).unwrap();
        self.omissions(grant);
        let page = |authors| excluded_page(&self.records, &[self.record()], authors, 0).unwrap();
        ([Authors::Site, Authors::Others].map(page).concat(), peak)
    }

    /// Rebases without the values that it has removed, and then fetches those that it has not deleted.
    pub(super) fn rebase_and_refill(&mut self, holder: &Self, grant: &str) -> Vec<ExcludedWrite> {
        let omit = |merged| Omit {
            expired_by: WallTime(0),
            merged,
            new_keys: false,
        };
        let mut excluded = self.rebase_in_place(holder, grant, omit(true)).0;
        if self.record().omissions.is_some() {
            excluded.extend(self.rebase_in_place(holder, grant, omit(false)).0);
        }
        assert_eq!(self.record().omissions, None);
        excluded
    }
}
