//! A model of the fleet's time: real clock machines under every short sequence of faults, of one member or of all at once.

use kvdb_proto::clock::internal::BootClockReading;
use kvdb_proto::clock::internal::{Anchor, NodeTime, Reading};

use super::*;

const EPOCH_MS: i64 = 1 << 40;
const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;
const ROUND_TRIP_MS: i64 = 4;
/// Each handover can lose a round trip, and the system clocks slew the time by 1 ms a second.
const SLACK_MS: i64 = 30;
const ERRORS: [i64; 7] = [0, 1_000, -1_000, 60_000, -60_000, YEAR_MS, -YEAR_MS];

/// The members that a fault affects: one, or all.
type Victims = Option<usize>;

#[derive(Debug, Clone, Copy)]
enum Fault {
    SetClock(Victims, i64),
    /// Starts the member that is down, and stops this one.
    Stop(Option<usize>),
    Restart(Victims),
    /// The machine is off for this long.
    Reboot(Victims, i64),
    Suspend(Victims, i64),
    /// Restarts a member while the others are paused.
    PauseAndRestart(usize),
}

struct Member {
    id: PeerId,
    clock: FleetClock,
    time: NodeTime,
    saved: Option<Anchor>,
    error: i64,
    /// The real times at which the monotonic clock and the boot clock were zero.
    origin: i64,
    booted: i64,
}

impl Member {
    fn read(&self, real: i64) -> (Reading, Moment) {
        let reading = Reading {
            system: WallTime((real + self.error).unsigned_abs()),
            boot_us: (real - self.booted).unsigned_abs() * 1_000,
        };
        (
            reading,
            Moment::from_millis((real - self.origin).unsigned_abs()),
        )
    }

    fn restart(&mut self, real: i64, is_same_boot: bool) {
        self.clock = FleetClock::default();
        self.time = NodeTime::default();
        self.origin = real;
        if !is_same_boot {
            self.booted = real;
        }
        if let Some(saved) = self.saved {
            let resumed = saved.resume(is_same_boot, self.read(real).0);
            self.clock.resume(resumed, Moment::ZERO);
        }
    }
}

struct Model {
    members: Vec<Member>,
    down: Option<usize>,
    real: i64,
}

impl Model {
    fn new(errors: &[i64]) -> Self {
        let members = Vec::new();
        let down = None;
        let mut model = Self {
            members,
            down,
            real: EPOCH_MS,
        };
        for error in errors {
            model.add(*error);
        }
        model
    }

    fn add(&mut self, error: i64) {
        self.members.push(Member {
            id: PeerId::random(),
            clock: FleetClock::default(),
            time: NodeTime::default(),
            saved: None,
            error,
            origin: self.real,
            booted: self.real,
        });
    }

    /// Does what a driver does for each event.
    fn wake(&mut self, at: usize) -> (&mut FleetClock, Moment) {
        let census = Census {
            members: self.members.len(),
            is_alone: false,
            sample_age: Duration::from_secs(3),
        };
        let member = &mut self.members[at];
        let (reading, now) = member.read(self.real);
        let Member {
            clock, time, saved, ..
        } = member;
        clock.observe(reading.system.0, now, || {
            Some(BootClockReading {
                time: time.current(reading),
                at: now,
            })
        });
        clock.review(census, now);
        if clock.is_agreed() {
            time.set(clock.time(now).reference, clock.terms(), reading);
            *saved = time.to_save(reading);
        } else {
            time.doubt(clock.time(now).reference, clock.terms(), reading);
        }
        (clock, now)
    }

    /// How far the time by which a member's values expire is ahead, unless it is disputed.
    fn error(&mut self, at: usize) -> Option<i64> {
        let (clock, now) = self.wake(at);
        let time = clock.at(now).filter(|_| !clock.is_disputed())?;
        Some(time.0.cast_signed() - self.real)
    }

    /// Lets one member ask another, and returns its error after the response.
    fn ask(&mut self, from: usize, to: usize) -> Option<i64> {
        let id = self.members[to].id;
        let asked = self.wake(from).1;
        self.real += ROUND_TRIP_MS / 2;
        let (clock, now) = self.wake(to);
        let report = clock.report(now)?;
        self.real += ROUND_TRIP_MS / 2;
        let (clock, now) = self.wake(from);
        clock.sample(id, report, asked, now);
        self.error(from)
    }

    /// Lets the members ask each other once a second. Returns their errors after each response and at the end, when all must
    /// have the time.
    #[track_caller]
    fn run(&mut self, seconds: usize) -> Vec<i64> {
        let up = (0..self.members.len()).filter(|at| Some(*at) != self.down);
        let up: Vec<_> = up.collect();
        let mut errors = Vec::new();
        for _ in 0..seconds {
            for &from in &up {
                self.wake(from);
                for &to in up.iter().filter(|to| **to != from) {
                    errors.extend(self.ask(from, to));
                }
            }
            self.real += 1_000;
        }
        for at in up {
            errors.push(self.error(at).expect("a member lacks the time"));
        }
        errors
    }

    fn inject(&mut self, fault: Fault) {
        if let Fault::Reboot(_, ms) | Fault::Suspend(_, ms) = fault {
            self.real += ms;
        }
        let real = self.real;
        let mut each = |victims: Victims, change: &dyn Fn(&mut Member)| {
            let all = self.members.iter_mut().enumerate();
            all.filter(|(index, _)| victims.is_none_or(|at| at == *index))
                .for_each(|(_, member)| change(member));
        };
        match fault {
            Fault::SetClock(victims, error) => each(victims, &|it| it.error = error),
            Fault::Restart(victims) => each(victims, &|it| it.restart(real, true)),
            Fault::Reboot(victims, _) => each(victims, &|it| it.restart(real, false)),
            Fault::Suspend(victims, ms) => each(victims, &|it| it.origin += ms),
            Fault::Stop(next) => {
                if let Some(at) = std::mem::replace(&mut self.down, next) {
                    self.inject(Fault::Restart(Some(at)));
                }
            }
            Fault::PauseAndRestart(at) => {
                self.real += 6_000;
                self.inject(Fault::Restart(Some(at)));
            }
        }
    }

    #[track_caller]
    fn assert_stays_at(&mut self, seconds: usize, expected: i64) {
        let errors = self.run(seconds);
        let is_near = |it: &i64| (it - expected).abs() <= SLACK_MS;
        assert!(errors.iter().all(is_near), "{expected}: {errors:?}");
    }

    /// Fails unless clients see a time that is this far ahead.
    #[track_caller]
    fn assert_shows(&mut self, expected: i64) {
        for at in 0..self.members.len() {
            let (clock, now) = self.wake(at);
            let shown = clock.terms().offset.to_system(clock.shared(now).unwrap().0);
            let error = shown.cast_signed() - self.real;
            assert!((error - expected).abs() <= 5_000, "{expected}: {error}");
        }
    }
}

#[test]
fn no_system_clock_moves_the_time_unless_all_machines_restart() {
    let mut faults = vec![
        Fault::Stop(None),
        Fault::Stop(Some(0)),
        Fault::Stop(Some(2)),
    ];
    faults.extend([
        Fault::PauseAndRestart(0),
        Fault::PauseAndRestart(1),
        Fault::Reboot(Some(0), 500),
    ]);
    for victims in [None, Some(0), Some(1)] {
        faults.extend([0, 60_000, -YEAR_MS].map(|it| Fault::SetClock(victims, it)));
        faults.extend([Fault::Restart(victims), Fault::Suspend(victims, 3_000)]);
    }
    let count = faults.len();
    // The second start takes a sample of the sequences.
    for (error, step) in [(0, 1), (YEAR_MS, 11)] {
        for number in (0..count.pow(3)).step_by(step) {
            let sequence = [1, count, count * count].map(|unit| faults[number / unit % count]);
            let mut model = Model::new(&[error, 0, 0]);
            model.assert_stays_at(2, 0);
            for fault in sequence {
                model.inject(fault);
                let errors = model.run(6);
                let is_exact = errors.iter().all(|it| it.abs() <= SLACK_MS);
                assert!(is_exact, "{error} {sequence:?}: {errors:?}");
            }
        }
    }
}

#[test]
fn outage_counts_only_after_a_minute_whatever_the_clocks_show() {
    for (members, down) in [(1, None), (2, None), (3, None), (3, Some(2))] {
        for (error, outage) in ERRORS
            .into_iter()
            .flat_map(|error| [(error, 0), (error, HOUR_MS)])
        {
            let mut model = Model::new(&vec![0; members]);
            model.assert_stays_at(2, 0);
            model.inject(Fault::SetClock(None, error));
            model.inject(Fault::Reboot(None, outage));
            model.down = down;
            // The time continues where it was saved, so nothing expires early and nothing returns.
            let errors = model.run(55);
            let is_held = |it: &i64| (it + outage).abs() <= 55 + SLACK_MS;
            assert!(
                errors.iter().all(is_held),
                "{members} {error} {outage}: {errors:?}"
            );
            let last = *model.run(15).last().unwrap();
            let expected = error.max(-outage);
            assert!(
                (last - expected).abs() <= 70 + SLACK_MS,
                "{members} {error} {outage}: {last}"
            );
        }
    }
}

#[test]
fn one_wrong_clock_does_not_lengthen_an_outage() {
    for (down, error, expected) in [
        (None, YEAR_MS, 0),
        (None, -YEAR_MS, 0),
        (Some(2), 8_000, 0),
        (Some(2), -8_000, -8_000),
    ] {
        let mut model = Model::new(&[0; 3]);
        model.assert_stays_at(2, 0);
        model.inject(Fault::SetClock(Some(0), error));
        model.inject(Fault::Reboot(None, HOUR_MS));
        model.down = down;
        let last = *model.run(70).last().unwrap();
        assert!((last - expected).abs() <= 70 + SLACK_MS, "{error}: {last}");
    }
}

#[test]
fn member_that_was_cut_off_during_an_outage_of_the_others_takes_their_time() {
    let mut model = Model::new(&[0; 3]);
    model.assert_stays_at(2, 0);
    model.down = Some(0);
    model.real += 4_000;
    for at in 1..3 {
        model.inject(Fault::SetClock(Some(at), -4_000));
        model.inject(Fault::Reboot(Some(at), 0));
    }
    for _ in 0..70 {
        // It keeps running, so it never doubts its time.
        model.wake(0);
        model.real += 1_000;
        model.ask(1, 2);
        model.ask(2, 1);
    }
    let lagging = model.error(1).unwrap();
    assert!(lagging < -3_500);
    model.down = Some(2);
    model.assert_stays_at(3, lagging);
}

#[test]
fn member_that_was_stopped_during_an_outage_of_the_others_takes_their_time() {
    let mut model = Model::new(&[0; 3]);
    model.assert_stays_at(2, 0);
    model.down = Some(0);
    model.real += 20_000;
    for at in 1..3 {
        model.inject(Fault::SetClock(Some(at), -20_000));
        model.inject(Fault::Reboot(Some(at), 0));
    }
    model.assert_stays_at(6, -20_000);
    model.down = None;
    model.inject(Fault::SetClock(None, 0));
    model.inject(Fault::Restart(None));
    model.assert_stays_at(3, -20_000);
}

#[test]
fn minority_that_returns_first_does_not_lengthen_an_outage() {
    let mut model = Model::new(&[0; 5]);
    model.assert_stays_at(2, 0);
    (0..2).for_each(|at| model.inject(Fault::SetClock(Some(at), HOUR_MS)));
    model.inject(Fault::Reboot(None, 0));
    for returned in [2, 3] {
        for _ in 0..6 {
            model.real += 1_000;
            for (from, to) in (0..returned)
                .flat_map(|from| (1..returned).map(move |by| (from, (from + by) % returned)))
            {
                model.ask(from, to);
            }
        }
        assert_eq!(model.error(0).is_some(), returned == 3);
    }
    model.assert_stays_at(65, 0);
}

#[test]
fn holdback_outlasts_restarts() {
    for fault in [
        Fault::Restart(Some(0)),
        Fault::Restart(None),
        Fault::Reboot(None, 0),
    ] {
        let mut model = Model::new(&[0; 3]);
        model.assert_stays_at(2, 0);
        model.inject(Fault::SetClock(None, HOUR_MS));
        model.inject(Fault::Reboot(None, 0));
        model.assert_stays_at(6, 0);
        model.inject(fault);
        model.assert_stays_at(6, 0);
    }
}

#[test]
fn majority_of_clocks_slews_the_time_or_changes_the_offset() {
    for (error, after_100_s) in [(3_000, 100), (-3_000, -100), (-YEAR_MS, 0), (60_000, 0)] {
        let mut model = Model::new(&[0; 3]);
        for at in 0..2 {
            model.assert_stays_at(2, 0);
            model.members[at].error = error;
        }
        let last = *model.run(100).last().unwrap();
        assert!((last - after_100_s).abs() <= SLACK_MS, "{error}: {last}");
        model.assert_shows(error);
        model.inject(Fault::SetClock(None, 0));
        model.run(3);
        assert!(
            model
                .members
                .iter()
                .all(|member| member.clock.terms() == Terms::default())
        );
    }
}

#[test]
fn clocks_that_are_wrong_in_turn_are_no_majority() {
    let mut model = Model::new(&[0; 3]);
    model.run(1);
    for turn in 0..9 {
        model.assert_stays_at(1, 0);
        model.assert_shows(0);
        model.members[turn % 3].error = 0;
        model.members[(turn + 1) % 3].error = YEAR_MS;
    }
}

#[test]
fn monotonic_clock_that_runs_fast_or_leaps_is_outvoted() {
    let mut model = Model::new(&[0; 3]);
    for gain in [80; 20].into_iter().chain([YEAR_MS, 0]) {
        model.run(1);
        assert!((0..3).all(|at| model.error(at).unwrap().abs() <= SLACK_MS));
        model.members[0].origin -= gain;
        model.members[0].error += gain;
    }
}

#[test]
fn founders_time_outlives_it_and_clients_see_that_of_the_majority() {
    for error in ERRORS {
        let mut model = Model::new(&[error]);
        for _ in 0..2 {
            model.assert_stays_at(2, error);
            model.add(0);
        }
        model.assert_stays_at(3, error);
        model.assert_shows(0);
        // One response is no majority of the clocks.
        model.add(0);
        model.ask(3, 0);
        model.assert_shows(0);
        model.run(2);
        model.down = Some(0);
        model.inject(Fault::Restart(None));
        model.assert_stays_at(2, error);
    }
}

#[test]
fn paused_virtual_machine_takes_the_time_from_the_others() {
    let mut model = Model::new(&[0; 3]);
    model.assert_stays_at(2, 0);
    model.inject(Fault::Suspend(Some(0), 3_000));
    model.members[0].booted += 3_000;
    model.inject(Fault::SetClock(Some(0), -4_000));
    assert_eq!(model.error(0), None);
    model.assert_stays_at(1, 0);
}

#[test]
fn only_a_clock_that_differs_from_the_majority_is_reported() {
    for (errors, down, reported) in [
        (&[3_000][..], None, false),
        (&[3_000; 3], None, false),
        (&[-3_000, -3_000, 0], None, false),
        (&[3_000, 0, 0], None, true),
        (&[3_000, 0, 0], Some(2), true),
        (&[3_000, -3_000, -3_000], None, true),
    ] {
        let mut model = Model::new(&vec![0; errors.len()]);
        model.assert_stays_at(2, 0);
        for (member, error) in model.members.iter_mut().zip(errors) {
            member.error = *error;
        }
        model.down = down;
        model.run(5);
        assert_eq!(model.wake(0).0.problem().is_some(), reported, "{errors:?}");
    }
}
