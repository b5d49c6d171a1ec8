//! Wrong histories of one key, which show that each check can fail, and short runs of real fleets.

use clap::{Parser as _, ValueEnum as _};
use crdt::{Dot, ReplicaId};

use crate::plan::{Fault, Feature, Plan, Step};
use crate::record::{Call, Command, History, Op, Outage, Outcome};
use crate::{Args, check, draw, failovers, mixed, run_and_report};

/// Parses calls of the form `START-END OP ARGUMENTS`, in milliseconds. Request N writes the value N with the dot N, and its
/// second copy is `N'`. A write ends in `?` if its outcome is unknown, `!` if it failed,
/// and `!N` for a 412 that names N. `failover N` is a member's log line for request N, and `old` the time of an earlier release.
fn parse(text: &str) -> History {
    let mut history = History::default();
    let version = |name: &str| {
        let value = name.trim_end_matches('\'');
        let replica = ReplicaId([u8::from(value != name); 16]);
        Some((
            Dot {
                replica,
                seq: value.parse().ok()?,
            },
            value.to_owned(),
        ))
    };
    for (number, line) in (100..).zip(text.split("; ")) {
        let words: Vec<_> = line.split([' ', '-']).collect();
        let time = |at: usize| words[at].parse::<u64>().unwrap() * 1_000;
        let start = time(0);
        let end = time(1);
        let own = words.get(3).and_then(|name| version(name));
        let value = || own.clone().unwrap().1;
        let op = match words[2] {
            "fault" => {
                history.outages.push(Outage {
                    label: "fault".into(),
                    start,
                    end,
                });
                continue;
            }
            "failover" => {
                let id = failovers::request_id(words[3].parse().unwrap());
                let line = format!(
                    "DEBUG call{{database=\"a\" request={id}}}: hoarder_proto::routing: {} request={id}",
                    failovers::MESSAGE
                );
                history.failovers.read(&line);
                continue;
            }
            "old" => {
                history.failovers.unlogged_until = end;
                continue;
            }
            "put" => Op::Put(value()),
            "ttl" => Op::ExpiringPut(value(), time(4)),
            "swap" => Op::Swap(version(words[4]), value()),
            "acquire" => Op::Acquire(value(), time(4)),
            "renew" => Op::Renew(version(words[5]).unwrap(), time(4)),
            "delete" => Op::Delete,
            "unlock" => Op::Unlock(version(words[4]).unwrap()),
            "purge" => Op::Purge,
            "touch" => Op::Touch(1),
            "siblings" => Op::ConfirmedSiblings,
            "get" => Op::Get,
            "confirmed" => Op::ConfirmedGet,
            "list" => Op::Listed,
            "reset" => Op::Reset,
            "event" => Op::Event,
            other => panic!("unknown op {other}"),
        };
        history
            .watches
            .extend((op == Op::Event && history.watches.is_empty()).then_some(0));
        let writes = matches!(
            words[2],
            "put" | "ttl" | "swap" | "delete" | "acquire" | "renew" | "unlock" | "purge" | "touch"
        );
        let outcome = match words[words.len() - 1].split_at(1) {
            ("?", "") => Outcome::Unknown(String::new()),
            ("!", "") => Outcome::Failed(String::new()),
            ("!", current) => Outcome::Rejected(version(current).map(|current| current.0)),
            _ if writes => Outcome::Written(own.as_ref().map(|own| own.0)),
            _ => Outcome::Saw(words[3..].iter().filter_map(|name| version(name)).collect()),
        };
        let request = own.filter(|_| writes).map_or(number, |own| own.0.seq);
        history.calls.push(Call {
            request,
            node: 0,
            key: if text.contains("acquire") {
                "/leases/k"
            } else {
                "/k"
            }
            .into(),
            op,
            outcome,
            start,
            end,
        });
    }
    history.calls.sort_by_key(|call| call.end);
    history
}

/// Each line is `CALLS => TEXT`. The report contains the text, and is empty if the text is.
#[track_caller]
fn assert_reports(cases: &str) {
    assert_reports_at(None, cases);
}

/// As [`assert_reports`], for a key that selects other checks.
#[track_caller]
fn assert_reports_at(key: Option<&str>, cases: &str) {
    for (calls, expected) in cases.lines().map(|case| case.split_once("=>").unwrap()) {
        let mut history = parse(calls.trim());
        let expected = expected.trim();
        for call in &mut history.calls {
            call.key = key.unwrap_or(&call.key).into();
        }
        let key = &check::by_key(&history)[0];
        let mut report = String::new();
        for violation in key.violations() {
            assert!(draw::svg(key, &violation).contains(&format!("{}</text></g>", violation.0)));
            report.extend([&violation.1.to_string(), "\n"]);
        }
        let matches = report.contains(expected) && report.is_empty() == expected.is_empty();
        assert!(matches, "{calls}: expected {expected:?}, got:\n{report}");
    }
}

#[test]
fn reads_must_observe_confirmed_writes() {
    assert_reports(
        "1-2 put 1; 3-6 put 2; 4-5 get 1; 7-8 get 2 =>
         1-2 put 1; 3-4 get => misses the confirmed put #1
         1-2 put 1; 3-4 delete => misses the confirmed put #1
         1-2 put 1; 3-4 get; 5-6 delete 2 => misses the confirmed put #1
         0-9 fault; 1-2 put 1; 3-4 put 2; 5-6 get 1 => #2 replaced
         0-9 fault; 1-2 put 1 ?; 3-4 get 1; 5-6 get =>
         0-9 fault; 1-2 put 1 !; 3-4 get 1 => which no client wrote
         0-9 fault; 1-2 delete; 3-4 put 1; 5-6 get => #1
         3-9 fault; 1-2 delete; 3-4 put 1; 5-6 get => #1
         0-9 fault; 1-2 put 1; 3-4 put 2; 5-6 get 1' => #2",
    );
}

#[test]
fn grants_must_be_exclusive_and_last_their_time() {
    assert_reports(
        "1-2 acquire 1 5000; 3-4 acquire 2 5000 !1; 4800-4900 acquire 3 5000 =>
         1-2 acquire 1 5000; 4000-4001 acquire 2 5000 => that #1 still holds
         1-3 acquire 1 5000; 2-4 acquire 2 5000 => that #1 still holds
         1-7000 acquire 1 5000; 6000-6001 acquire 2 5000 =>
         1-2 acquire 1 5000; 3000-3001 renew 2 5000 1; 7000-7001 acquire 3 5000 => that #2 still holds
         1-2 acquire 1 5000; 3000-3001 renew 2 5000 1 !x => value of #1 before its TTL has passed
         1-2 acquire 1 5000; 3000-6000 renew 2 5000 1 !x =>
         1-3 acquire 1 5000; 2-4 get; 5-6 get 1 =>
         1-2 acquire 1 5000; 3-4 renew 2 90000 1; 9000-9001 list => value of #2 before its TTL has passed",
    );
}

#[test]
fn values_must_expire_on_time() {
    assert_reports(
        "1-2 ttl 1 900; 3-4 get 1; 910-911 get =>
         1-2 ttl 1 900; 700-701 get => misses the confirmed put #1
         1-2 ttl 1 900; 3-3 event 1; 700-700 event => misses the confirmed put #1
         1-2 ttl 1 900; 3-4 put 2; 910-911 get => misses the confirmed put #2
         1-2 ttl 1 900; 990-991 get 1 => after its TTL",
    );
}

#[test]
fn requests_must_apply_once() {
    assert_reports(
        "1-2 put 1; 3-4 put 1; 5-6 get 1 =>
         0-9 fault; 1-2 swap 1 x; 3-4 swap 1 x !1 => confirmed attempt
         1-2 put 1; 3-4 put 1' => applied twice
         1-2 put 1; 3-4 get 1 1' => applied twice
         1-300 put 1; 200-201 get 1' => applied twice",
    );
}

#[test]
fn second_dot_needs_evidence_of_a_failover() {
    assert_reports(
        "1-600 put 1; 500-501 get 1' => applied twice
         1-600 put 1; 400-400 failover 2; 500-501 get 1' => applied twice
         1-600 put 1; 400-400 failover 1; 500-501 get 1' =>
         1-600 put 1; 400-400 failover 1; 700-701 get 1 1' => applied twice
         1-600 put 1; 100-200 fault; 500-501 get 1' =>",
    );
}

#[test]
fn slow_call_counts_as_a_failover_only_while_an_earlier_release_runs() {
    assert_reports(
        "0-900 old; 1-600 put 1; 500-501 get 1' =>
         0-900 old; 1-300 put 1; 200-201 get 1' => applied twice
         0-10 old; 11-600 put 1; 500-501 get 1' => applied twice",
    );
}

#[test]
fn conditional_writes_and_confirmed_reads_must_be_linearizable() {
    assert_reports(
        "1-2 swap 1 x; 3-8 swap 2 1; 4-5 confirmed 1; 6-7 swap 3 1 !2 =>
         0-9 fault; 1-2 swap 1 x ?; 3-4 confirmed; 5-6 confirmed 1 =>
         1-4 swap 1 x; 2-3 swap 2 x => not linearizable
         1-2 swap 1 x; 3-4 swap 2 1 !1 => not linearizable
         0-9 fault; 1-2 confirmed 1; 3-4 swap 1 x; 5-6 swap 2 1 !1 => not linearizable
         0-9 fault; 1-4 swap 1 x; 2-3 swap 2 x => not linearizable
         0-9 fault; 1-2 swap 1 x; 1-3 swap 2 x !1; 4-5 get 2 => no client wrote
         1-8 swap 1 x; 2-3 confirmed 1; 4-5 confirmed => not linearizable",
    );
}

#[test]
fn watches_must_move_forward_and_add_up() {
    assert_reports(
        "1-2 put 1; 3-4 put 2; 5-5 event 2; 6-6 reset; 7-7 event 1; 8-8 event 2; 9-9 list 2 =>
         1-2 put 1; 3-4 put 2; 5-5 event 2; 6-6 event 1 => goes back to #1
         1-2 put 1; 3-4 delete 2; 5-5 event 1; 6-6 event; 7-7 event 1 => goes back to #1
         1-2 put 1; 3-4 put 2; 5-5 event 1; 6-7 list 2 => the watch at n0
         1-3 put 1; 2-4 put 2; 5-6 list 1; 7-8 list 2 => final state of n0",
    );
}

/// Parses `START-END COMMAND REPLY`, where the reply is a number, `nil`, `?` if it is unknown, or `!` if the call failed.
fn redis_is_linearizable(text: &str) -> bool {
    let parse = |line: &str| {
        let words: Vec<_> = line.split([' ', '-']).collect();
        let number = |at: usize| words[at].parse::<u64>().unwrap();
        let command = match words[2] {
            "incr" => Command::Incr,
            "set" => Command::Set(number(3)),
            "setnx" => Command::SetNx(number(3)),
            _ => Command::GetDel,
        };
        let outcome = match words[words.len() - 1] {
            "?" => Outcome::Unknown(String::new()),
            "!" => Outcome::Failed(String::new()),
            reply => Outcome::Replied(reply.parse().ok()),
        };
        let key = "/0/redis/0".into();
        let op = Op::Redis(command);
        Call {
            request: 0,
            node: 0,
            key,
            op,
            outcome,
            start: number(0),
            end: number(1),
        }
    };
    let history = History {
        calls: text.split("; ").map(parse).collect(),
        ..History::default()
    };
    let violations = check::by_key(&history)[0].violations();
    violations
        .iter()
        .all(|(_, anomaly)| *anomaly != check::Anomaly::NotLinearizable)
}

#[test]
fn redis_commands_must_be_linearizable() {
    for (history, is_correct) in [
        ("1-4 incr 2; 2-5 incr 1; 6-7 getdel 2; 8-9 setnx 50 1", true),
        ("1-4 incr 1; 2-5 incr 1", false),
        ("1-2 incr 2; 3-4 incr 1", false),
        ("1-4 setnx 50 1; 2-5 setnx 60 1", false),
        ("1-2 setnx 50 nil", false),
        ("1-4 set 50 1; 2-5 incr 1; 6-7 getdel 1", false),
        ("1-2 incr ?; 3-4 incr 1; 5-6 incr 3", true),
        ("1-2 incr ?; 3-4 incr 1; 5-6 incr 2", true),
        ("1-2 incr ?; 3-4 incr 3", false),
        ("1-2 incr !; 3-4 incr 2", false),
    ] {
        assert_eq!(redis_is_linearizable(history), is_correct, "{history}");
    }
}

/// As [`assert_reports`], at a key of impatient clients. Each line names the kinds of all violations.
#[track_caller]
fn assert_contended(cases: &str) {
    for (calls, expected) in cases.lines().map(|case| case.split_once("=>").unwrap()) {
        let mut history = parse(calls.trim());
        for call in &mut history.calls {
            call.key = "/0/bursts/0".into();
        }
        let violations = check::by_key(&history)[0].violations();
        let kinds: Vec<_> = violations
            .iter()
            .map(|(_, anomaly)| anomaly.kind())
            .collect();
        assert_eq!(kinds.join(" "), expected.trim(), "{calls}");
    }
}

#[test]
fn contended_key_becomes_absent_only_by_a_delete() {
    assert_contended(
        "1-3 put 1; 2-4 put 2; 1-5 put 1'; 6-7 get 1' =>
         1-3 put 1; 2-4 put 2; 5-6 get => Lost
         1-3 put 1; 2-4 delete 2; 5-6 get =>
         1-3 put 1; 2-4 put 2; 5-5 event 1; 6-6 event => Lost
         1-3 put 1; 5-5 event 1; 6-6 event; 7-8 delete 2 => Lost",
    );
}

#[test]
fn replaced_or_deleted_value_never_returns_under_any_dot() {
    assert_contended(
        "1-2 put 1; 3-4 put 2; 5-6 get 1' => Obsolete
         1-2 put 1; 3-4 delete 2; 5-6 get 1' => Obsolete
         1-2 put 1; 3-4 put 2; 5-5 event 2; 6-6 event 1' => WatchWentBack
         1-2 put 1; 3-4 delete 2; 5-5 event 1; 6-6 event; 7-7 event 1' => WatchWentBack
         1-4 put 1; 2-3 delete 2; 5-5 event 1; 6-6 event; 7-7 event 1' =>",
    );
}

#[test]
fn refusal_is_final() {
    assert_contended(
        "0-9 fault; 1-2 swap 1 x; 3-4 swap 2 x ?; 6-7 delete 3; 8-9 get 2 =>
         0-9 fault; 1-2 swap 1 x; 3-4 swap 2 x ?; 4-5 swap 2 x !1; 6-7 delete 3; 8-9 get 2 => Refused
         0-9 fault; 1-2 put 1 !; 3-3 event 1 => Refused
         1-2 swap 1 x; 3-4 swap 2 x => Lost",
    );
}

#[test]
fn reads_must_see_whole_transactions() {
    for (start, count, is_torn) in [(5, 1, false), (5, 0, true), (1, 0, false), (1, 2, true)] {
        let mut history = parse(&format!("1-2 get; {start}-6 get"));
        for (call, op) in history.calls.iter_mut().zip([Op::Move(true), Op::Count]) {
            call.key = "/transactions".into();
            call.op = op;
            call.outcome = Outcome::Replied(Some(count));
        }
        let violations = check::by_key(&history)[0].violations();
        assert_eq!(violations.len(), usize::from(is_torn), "{start} {count}");
    }
}

#[test]
fn mixed_writes_must_replace_confirmed_values() {
    assert_reports_at(
        Some(mixed::KEYS),
        "1-3 put 1; 2-4 put 2; 5-6 siblings 2 1 =>
         1-2 put 1; 3-4 put 2; 5-6 siblings 2 1 => #1, which #2 replaced
         1-2 put 1; 3-6 put 2; 4-5 swap 3 1; 7-8 siblings 2 =>
         1-2 put 1; 3-4 put 2; 5-6 swap 3 1 => #1, which #2 replaced
         1-2 put 1; 3-4 confirmed 1; 5-6 swap 2 1; 7-8 swap 3 2 !1 => #1, which #2 replaced
         0-9 fault; 1-2 put 1; 3-4 put 2 ?; 5-6 confirmed 1; 7-8 confirmed 2 =>
         0-9 fault; 1-2 put 1; 3-4 put 2 ?; 5-6 confirmed 2; 7-8 confirmed 1 => #2 replaced
         0-9 fault; 1-2 put 1; 3-4 confirmed 1' =>
         0-9 fault; 1-2 put 1; 3-4 swap 2 1; 5-6 siblings 2 1' => #2 replaced
         1-2 put 1; 3-4 swap 2 0 !1; 5-6 confirmed 2 => which was refused",
    );
}

#[test]
fn racing_update_must_not_undo_a_delete() {
    assert_reports_at(
        Some(mixed::KEYS),
        "1-2 put 1; 3-6 delete 2; 4-5 swap 3 1; 7-8 confirmed =>
         1-2 put 1; 3-6 delete 2; 4-5 swap 3 1; 7-8 confirmed 3 => #2 must have deleted
         1-2 put 1; 3-8 purge 2; 4-5 swap 3 1; 6-7 swap 4 3; 9-10 swap 5 4 => #4, which #2 must
         1-4 put 1; 3-7 delete 2; 5-6 swap 3 1; 8-9 confirmed 3 =>
         3-6 delete 2; 4-5 swap 3 none; 7-8 confirmed 3 =>
         1-2 put 1; 3-4 unlock 2 1; 5-6 touch 3; 7-8 confirmed 1 => #2 must have deleted
         0-9 fault; 1-2 put 1; 3-4 delete 2 ?; 5-6 confirmed 1; 7-8 confirmed =>
         0-9 fault; 1-2 put 1 ?; 3-4 confirmed 1; 5-6 delete 2; 7-8 confirmed 1 => #2 must",
    );
}

#[test]
fn a_put_comes_before_or_after_a_chain_of_updates() {
    assert_reports_at(
        Some(mixed::KEYS),
        "1-2 put 1; 3-6 put 2; 4-5 swap 3 1; 7-8 siblings 2 3 =>
         1-2 put 1; 3-6 put 2; 4-5 swap 3 1; 7-8 siblings 3 2 => both before and after
         1-2 put 1; 3-6 put 2; 4-5 swap 3 1; 7-8 swap 4 3 => both before and after
         1-2 put 1; 3-6 put 2; 4-5 swap 3 1; 7-8 swap 4 2; 9-10 siblings 4 =>
         1-3 put 1; 2-4 put 2; 5-6 unlock 3 2; 7-8 confirmed =>
         1-3 put 1; 2-4 put 2; 5-6 unlock 3 2; 7-8 confirmed 1 => both before and after
         1-5 put 1; 2-3 put 2; 4-8 unlock 3 2; 9-10 confirmed 1 =>
         1-5 put 1; 2-3 put 2; 4-8 unlock 3 2; 6-7 get 2; 9-10 confirmed 1 => both before and after
         1-3 put 1; 2-4 ttl 2 60; 5-6 confirmed 2; 90-91 confirmed =>
         1-3 put 1; 2-4 ttl 2 60; 5-6 confirmed 2; 90-91 confirmed 1 => both before and after
         1-3 put 1; 2-4 put 2; 5-6 siblings 1 =>
         1-3 put 1; 2-4 put 2; 5-6 siblings => misses
         1-2 delete; 3-4 put 1; 5-6 swap 2 none => put #1
         0-9 fault; 1-2 purge !; 3-4 put 1; 5-6 siblings =>",
    );
}

#[test]
fn one_condition_must_admit_one_write() {
    assert_reports_at(
        Some(mixed::KEYS),
        "1-2 put 1; 3-5 swap 2 1; 4-6 unlock 3 1 => on the same condition
         0-9 fault; 1-2 put 1; 3-5 swap 2 1 ?; 4-6 swap 3 1 =>
         0-9 fault; 1-2 put 1; 3-5 swap 2 1 ?; 4-6 swap 3 1; 7-8 confirmed 2 => same condition
         1-2 put 1; 3-4 swap 2 1; 5-6 swap 2 1 =>
         1-4 swap 1 none; 2-5 swap 2 none => on the same condition
         1-4 swap 1 none; 2-5 swap 2 none; 3-6 delete 3 =>",
    );
}

#[test]
fn reads_and_conditions_must_use_the_winner() {
    assert_reports_at(
        Some(mixed::KEYS),
        "1-3 put 1; 2-4 put 2; 5-6 siblings 2 1; 7-8 swap 3 2; 9-10 siblings 3 =>
         1-3 put 1; 2-4 put 2; 5-6 siblings 2 1; 7-8 swap 3 1; 9-10 siblings 3 2 => the winner
         1-2 put 1; 3-4 swap 2 1 !1 => the winner
         1-2 put 1; 3-600 swap 2 1 !1 => the winner
         1-2 put 1; 3-600 swap 2 1 !1; 400-400 failover 2 =>
         0-9 fault; 1-2 put 1; 3-4 swap 2 1 !1 =>",
    );
}

#[test]
fn calls_must_succeed_without_a_fault() {
    assert_reports(
        "1-3 fault; 2-4 get ! =>
         1-3 fault; 4-5 get ! => without a fault
         4-5 put 1 ? => without a fault",
    );
}

fn args(flags: &str) -> Args {
    Args::parse_from(["history"].into_iter().chain(flags.split(' ')))
}

#[test]
fn printed_flags_repeat_the_plan() {
    for seed in 0..100 {
        let first = args(&format!("--seed {seed} --upgrade-from old"));
        let plan = Plan::new(&first);
        assert_eq!(plan, Plan::new(&args(&first.flags(&plan))));
        let upgrade = |step: &&Step| matches!(step, Step::Inject(Fault::Upgrade(_), _));
        assert_eq!(plan.steps.iter().filter(upgrade).count(), plan.nodes);
    }
}

#[test]
fn upgrade_uses_every_feature_that_is_named() {
    let mut args = args("--upgrade-from old");
    args.features = Feature::value_variants().to_vec();
    assert_eq!(Plan::new(&args).features, args.features);
}

/// The shortest run in which each of the faults occurs.
fn short_run(features: &str) -> Args {
    let mut args = args(&format!("--seed 1 --seconds 10 --features {features}"));
    // The runs share their seed, and fail side by side.
    args.out.push(features);
    let faults = Feature::FAULTS.iter();
    let faults = faults.filter(|it| args.features.contains(it)).count();
    let is_fault = |step: &&Step| matches!(step, Step::Inject(..));
    // Half of a run is quiet, and values must expire and be deleted in that time.
    if args.features.contains(&Feature::Quiet) {
        args.seconds = 30;
    }
    // Only a holder can have a late copy, and in a fleet of three every member is one.
    while args.features.contains(&Feature::LongPartition) && Plan::new(&args).nodes > 3 {
        args.seed += 1;
        assert!(args.seed < 100, "these features need more than three nodes");
    }
    // No kind of fault repeats before all have occurred.
    while Plan::new(&args).steps.iter().filter(is_fault).count() < faults {
        args.seconds += 1;
    }
    args
}

fn assert_passes(features: &str) {
    let args = short_run(features);
    let (history, passed) = run_and_report(&args);
    assert!(passed && !history.outages.is_empty());
    for feature in args.features {
        let shows = |call: &Call| match feature {
            Feature::Counters => matches!(
                (&call.op, &call.outcome),
                (Op::Swap(..), Outcome::Written(_))
            ),
            Feature::Mixed => matches!(call.op, Op::Touch(_)),
            Feature::Ttl => matches!(call.op, Op::ExpiringPut(..)),
            Feature::Locks => matches!(call.op, Op::Unlock(_)),
            Feature::Leases | Feature::OfflineEdge => matches!(call.op, Op::Renew(..)),
            Feature::Transactions => matches!(call.op, Op::Move(_)),
            Feature::Redis => call.op == Op::Redis(Command::Incr),
            Feature::ConfirmedReads => call.op == Op::ConfirmedGet,
            Feature::Watches => call.op == Op::Event,
            _ => true,
        };
        let mut calls = history.calls.iter().filter(|call| !call.failed());
        assert!(calls.any(shows), "no call of {feature} succeeded");
    }
}

/// One test for each list of features.
macro_rules! runs {
    ($($name:ident $features:literal)*) => {
        const RUNS: &[&str] = &[$($features),*];

        $(#[test]
        #[ignore = "slow; needs Linux"]
        fn $name() {
            assert_passes($features);
        })*
    };
}

runs! {
    growing_fleet_keeps_its_promises_through_crashes
        "plain,ttl,counters,retries,confirmed-reads,watches,purge,edge,redis,growth,kill,power-loss"
    fleet_keeps_its_promises_through_freezes_and_link_faults
        "plain,ttl,counters,retries,confirmed-reads,watches,purge,edge,redis,freeze,cut,delay"
    contended_writes_are_safe_over_slow_links "bursts,locks,transactions,retries,one-way,lag"
    plain_and_conditional_writes_compose "mixed,retries,watches,kill,freeze,cut"
    late_copies_stay_hidden_after_a_long_partition "plain,retries,watches,long-partition"
    leases_last_as_granted_under_clock_errors "leases,small-skew,large-skew,shared-skew,suspend"
    expiry_spares_the_session_of_an_offline_replica "ttl,watches,quiet,offline-edge"
    offline_replica_loses_nothing_within_a_narrowed_grant "narrow-grant,watches"
    partitioned_database_keeps_the_same_promises "partitioned,plain,counters,retries,watches,redis,growth,kill"
    changes_of_holders_keep_the_promises "plain,counters,retries,watches,replace,drain,reconfigure,shrink"
    changes_of_holders_keep_the_promises_with_32_partitions
        "many-partitions,plain,counters,retries,growth,replace,drain,reconfigure,shrink"
}

#[test]
fn runs_leave_out_no_feature() {
    let mut missing = Feature::value_variants().to_vec();
    for features in RUNS {
        let plan = Plan::new(&short_run(features));
        missing.retain(|feature| !plan.has(*feature));
    }
    assert_eq!(missing, []);
}
