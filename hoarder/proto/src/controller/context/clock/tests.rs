//! A model of the fleet's time: three real clock machines under every short sequence of faults. Only member 0's system clock is
//! ever wrong, and at most one member is down.

use super::*;

const EPOCH_MS: i64 = 1 << 40;
const YEAR_MS: i64 = 365 * 86_400_000;
const ROUND_TRIP_MS: i64 = 4;
const ERRORS: [i64; 7] = [0, 1_000, -1_000, 50_000, -50_000, YEAR_MS, -YEAR_MS];

#[derive(Debug, Clone, Copy)]
enum Fault {
    SetClock(i64),
    /// Starts the member that is down, and stops this one.
    Stop(Option<usize>),
    Restart(usize),
    Suspend(usize, i64),
    SuspendAll(i64),
    /// Restarts a member while the others are paused.
    PauseAndRestart(usize),
}

struct Member {
    id: PeerId,
    clock: FleetClock,
    error: i64,
    has_lifetimes: bool,
    /// The real time at which the monotonic clock was zero.
    origin: i64,
}

struct Model {
    members: Vec<Member>,
    down: Option<usize>,
    real: i64,
}

impl Model {
    fn new(errors: &[i64]) -> Self {
        let mut model = Self {
            members: Vec::new(),
            down: None,
            real: EPOCH_MS,
        };
        for error in errors {
            model.add(*error);
        }
        model
    }

    fn add(&mut self, error: i64) {
        let (id, clock, origin) = (PeerId::random(), FleetClock::default(), self.real);
        self.members.push(Member {
            id,
            clock,
            error,
            has_lifetimes: false,
            origin,
        });
    }

    fn wake(&mut self, at: usize) -> (&mut FleetClock, Moment) {
        let census = Census {
            members: self.members.len(),
            is_alone: false,
            sample_age: Duration::from_secs(3),
        };
        let member = &mut self.members[at];
        let now = Moment::from_millis((self.real - member.origin).unsigned_abs());
        member
            .clock
            .observe((self.real + member.error).unsigned_abs(), now);
        member.clock.review(census, now);
        member.clock.searched(member.has_lifetimes, now);
        (&mut member.clock, now)
    }

    /// How far a member's time is ahead, unless it is disputed.
    fn error(&mut self, at: usize) -> Option<i64> {
        let (clock, now) = self.wake(at);
        let time = clock.at(now).filter(|_| !clock.is_disputed())?;
        Some(time.0.cast_signed() - self.real)
    }

    /// Lets one member ask another, and returns its error after the response.
    fn ask(&mut self, from: usize, to: usize) -> Option<i64> {
        let (id, asked) = (self.members[to].id, self.wake(from).1);
        self.real += ROUND_TRIP_MS / 2;
        let (clock, now) = self.wake(to);
        let report = clock.report(now).unwrap();
        self.real += ROUND_TRIP_MS / 2;
        let (clock, now) = self.wake(from);
        clock.sample(id, report, asked, now);
        self.error(from)
    }

    /// Lets the members ask each other once a second. Returns their errors after each response, and at the end.
    fn run(&mut self, seconds: usize) -> (Vec<i64>, Vec<Option<i64>>) {
        let up: Vec<_> = (0..self.members.len())
            .filter(|at| Some(*at) != self.down)
            .collect();
        let mut errors = Vec::new();
        for _ in 0..seconds {
            for &from in &up {
                for &to in up.iter().filter(|to| **to != from) {
                    errors.extend(self.ask(from, to));
                }
            }
            self.real += 1_000;
        }
        (errors, up.into_iter().map(|at| self.error(at)).collect())
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::SetClock(error) => self.members[0].error = error,
            Fault::Stop(next) => {
                if let Some(at) = std::mem::replace(&mut self.down, next) {
                    self.inject(Fault::Restart(at));
                }
            }
            Fault::Restart(at) => {
                (self.members[at].clock, self.members[at].origin) =
                    (FleetClock::default(), self.real);
            }
            Fault::Suspend(at, ms) => {
                self.real += ms;
                self.members[at].origin += ms;
            }
            Fault::PauseAndRestart(at) => {
                self.real += 6_000;
                self.inject(Fault::Restart(at));
            }
            Fault::SuspendAll(ms) => {
                self.real += ms;
                self.members.iter_mut().for_each(|it| it.origin += ms);
            }
        }
    }

    #[track_caller]
    fn assert_ends_at(&mut self, seconds: usize, expected: i64) {
        let errors = self.run(seconds).1;
        let is_near =
            |it: &Option<i64>| it.is_some_and(|it| (it - expected).abs() <= 3 * ROUND_TRIP_MS);
        assert!(errors.iter().all(is_near), "{errors:?}");
    }
}

#[test]
fn one_wrong_clock_never_moves_the_time() {
    let mut faults = vec![Fault::Stop(None), Fault::SuspendAll(3_600_000)];
    faults.extend(ERRORS.map(Fault::SetClock));
    for at in 0..3 {
        faults.extend([
            Fault::Stop(Some(at)),
            Fault::Restart(at),
            Fault::PauseAndRestart(at),
        ]);
        faults.extend([2_000, 60_000].map(|ms| Fault::Suspend(at, ms)));
    }
    let count = faults.len();
    for error in [0, -4_000, YEAR_MS] {
        for number in 0..count.pow(3) {
            let sequence = [1, count, count * count].map(|unit| faults[number / unit % count]);
            let mut model = Model::new(&[error, 0, 0]);
            model.assert_ends_at(1, 0);
            for fault in sequence {
                model.inject(fault);
                let (errors, last) = model.run(3);
                // Each handover can lose a round trip, until the majority of the clocks makes up for it.
                let is_exact = errors.iter().all(|it| it.abs() <= 3 * ROUND_TRIP_MS);
                assert!(
                    is_exact && !last.contains(&None),
                    "{error} {sequence:?}: {errors:?} {last:?}"
                );
            }
        }
    }
}

#[test]
fn majority_of_clocks_slews_the_time_and_steps_it_only_forward() {
    for (error, after_100_s) in [
        (3_000, 100),
        (-3_000, -100),
        (-YEAR_MS, -100),
        (60_000, 60_000),
    ] {
        let mut model = Model::new(&[0; 3]);
        for at in 0..2 {
            model.assert_ends_at(2, 0);
            model.members[at].error = error;
        }
        model.assert_ends_at(100, after_100_s);
    }
}

#[test]
fn clocks_that_are_wrong_in_turn_are_no_majority() {
    let mut model = Model::new(&[0; 3]);
    for turn in 0..9 {
        model.assert_ends_at(1, 0);
        model.members[turn % 3].error = 0;
        model.members[(turn + 1) % 3].error = YEAR_MS;
    }
}

#[test]
fn monotonic_clock_that_runs_fast_or_leaps_is_outvoted() {
    let mut model = Model::new(&[0; 3]);
    for gain in [80; 20].into_iter().chain([YEAR_MS, 0]) {
        model.assert_ends_at(1, 0);
        model.members[0].origin -= gain;
        model.members[0].error += gain;
    }
}

#[test]
fn third_member_outvotes_a_founder_with_a_wrong_clock() {
    for error in ERRORS {
        let mut model = Model::new(&[error]);
        for _ in 0..2 {
            model.assert_ends_at(2, error);
            model.add(0);
        }
        // Among three, no member uses the wrong time even briefly.
        let errors = model.run(3).0;
        assert!(
            errors.iter().all(|it| it.abs() <= 3 * ROUND_TRIP_MS),
            "{errors:?}"
        );
        model.assert_ends_at(1, 0);
    }
}

#[test]
fn growth_never_steps_back_a_time_that_a_lifetime_counts_from() {
    for error in [-4_000, 1_000, 50_000, YEAR_MS] {
        for holder in 0..2 {
            let mut model = Model::new(&[error]);
            for _ in 0..2 {
                model.assert_ends_at(2, error);
                model.add(0);
            }
            model.members[holder].has_lifetimes = true;
            let (errors, last) = model.run(10);
            let is_kept = errors
                .iter()
                .all(|it| (it - error).abs() <= 10 + 3 * ROUND_TRIP_MS);
            assert!(
                is_kept && !last.contains(&None),
                "{error} {holder}: {errors:?}"
            );
        }
    }
}

#[test]
fn founders_time_is_kept_or_replaced_in_any_order_of_responses() {
    for seed in 0..6_000_u64 {
        let mut state = seed;
        let mut below = |bound: usize| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            usize::try_from(state >> 40).unwrap() % bound
        };
        let error = ERRORS[below(ERRORS.len())];
        // Rule 2 steps a time that is far behind, even if it is used.
        let is_used = error > -5_000 && below(2) == 0;
        let mut model = Model::new(&[error]);
        for _ in 0..2 {
            model.assert_ends_at(2, error);
            model.add(0);
        }
        model.members[below(2)].has_lifetimes = is_used;
        let (suspended_at, mut errors) = (below(20), Vec::new());
        for step in 0..40 {
            let from = below(3);
            if step == suspended_at {
                model.inject(Fault::Suspend(below(3), 50));
            }
            errors.extend(model.ask(from, (from + 1 + below(2)) % 3));
        }
        let (later, last) = model.run(3);
        errors.extend(later);
        let expected = if is_used { error } else { 0 };
        let is_right = errors.iter().all(|it| (it - expected).abs() <= 100);
        assert!(
            is_right && !last.contains(&None),
            "seed {seed}, expected {expected}: {errors:?} {last:?}"
        );
    }
}

#[test]
fn silent_founders_time_stands_until_it_returns_or_is_forgotten() {
    for (seconds_as_pair, returns) in [(0, true), (2, true), (0, false), (2, false)] {
        let mut model = Model::new(&[YEAR_MS]);
        let founder = model.members[0].id;
        model.members[0].has_lifetimes = true;
        for (at, seconds) in [(1, 1), (2, seconds_as_pair)] {
            model.run(seconds);
            model.add(0);
            model.members[at].clock.await_verdict_of(founder);
        }
        model.down = Some(0);
        assert_eq!(model.run(20), (Vec::new(), vec![None; 2]));
        if returns {
            model.down = None;
        }
        for member in &mut model.members {
            member.clock.retain_members(|it| returns || *it != founder);
        }
        model.assert_ends_at(3, if returns { YEAR_MS } else { 0 });
    }
}

#[test]
fn pair_gives_up_an_unused_time_without_a_third_clock() {
    for is_corrected in [false, true] {
        let error = if is_corrected { YEAR_MS } else { 1_000 };
        let mut model = Model::new(&[error]);
        model.run(1);
        model.add(0);
        model.assert_ends_at(2, error);
        if is_corrected {
            model.inject(Fault::SetClock(0));
        } else {
            model.add(0);
            model.down = Some(2);
        }
        model.assert_ends_at(12, 0);
    }
}

#[test]
fn two_distant_guesses_wait_for_a_third() {
    let mut model = Model::new(&[-50_000, 0, 0]);
    model.down = Some(2);
    assert_eq!(model.run(20), (Vec::new(), vec![None; 2]));
    model.inject(Fault::Stop(None));
    model.assert_ends_at(1, 0);
}

#[test]
fn clock_that_is_set_back_does_not_hide_a_suspend() {
    let mut model = Model::new(&[0; 3]);
    model.assert_ends_at(2, 0);
    model.inject(Fault::Suspend(0, 3_000));
    model.inject(Fault::SetClock(-4_000));
    assert_eq!(model.error(0), None);
    model.assert_ends_at(1, 0);
}
