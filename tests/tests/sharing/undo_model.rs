//! Compares undos with a model, on a peer that was online and on one that got all changes at once.

use std::collections::{BTreeMap, BTreeSet};

use harness::Node;
use kvdb_client::api::LostValue;
use kvdb_client::{Op, WriteOptions};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::trash::lost;
use super::undo::{Values, notes, now, wait_values, write};
use super::{peers, run, start, subscribe};

/// More than two batches of a prefix deletion.
const FOLDER_KEYS: usize = 2_100;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    AllOnline,
    OnePeerOff,
    /// After the undo's time.
    Mistakes,
}

/// A value, which its length identifies within its key.
struct Version {
    len: usize,
    written: Phase,
    lost: Option<Removal>,
}

#[derive(Clone, Copy)]
struct Removal {
    phase: Phase,
    command: usize,
}

/// The length of the value that each key gets back.
type Restored = BTreeMap<String, usize>;

#[derive(Default)]
struct Model {
    /// Each key's values, oldest first.
    keys: BTreeMap<String, Vec<Version>>,
    commands: usize,
}

impl Model {
    /// Records one command, which puts these keys or deletes them.
    fn record(&mut self, keys: &[String], is_put: bool, phase: Phase) {
        self.commands += 1;
        let command = self.commands;
        for key in keys {
            let versions = self.keys.entry(key.clone()).or_default();
            if let Some(last) = versions.last_mut() {
                last.lost.get_or_insert(Removal { phase, command });
            }
            versions.extend(is_put.then_some(Version {
                len: command,
                written: phase,
                lost: None,
            }));
        }
    }

    fn put(&mut self, node: &Node, keys: &[String], phase: Phase) {
        self.record(keys, true, phase);
        let entry = |key: &String| (key.clone(), vec![b'x'; self.commands]);
        write(node, &keys.iter().map(entry).collect(), keys.len());
    }

    fn run(&mut self, node: &Node, phase: Phase, random: &mut SmallRng) {
        let folder: Vec<_> = (0..FOLDER_KEYS).map(|it| format!("/n/f/{it}")).collect();
        for _ in 0..25 {
            let keys = [format!("/n/{}", random.random_range(0..12))];
            if random.random_bool(0.65) {
                self.put(node, &keys, phase);
            } else {
                let deletes = [Op::Delete(keys[0].parse().unwrap())];
                (notes(node).batch(&deletes, &WriteOptions::default())).unwrap();
                self.record(&keys, false, phase);
            }
        }
        if phase == Phase::OnePeerOff {
            self.put(node, &folder, phase);
        } else if phase == Phase::Mistakes {
            run(node, "rm -r /n/f");
            self.record(&folder, false, phase);
        }
    }

    fn values(&self) -> Values {
        let current = |(key, versions): (&String, &Vec<Version>)| {
            let last = versions.last().filter(|it| it.lost.is_none())?;
            Some((key.clone(), vec![b'x'; last.len]))
        };
        self.keys.iter().filter_map(current).collect()
    }

    /// `--since`, on a peer that has lost the values of the phase `arrived` and later ones since that time.
    fn since(&self, arrived: Phase, overwrite: bool) -> Restored {
        let restored = |(key, versions): (&String, &Vec<Version>)| {
            let last = versions.last()?;
            let is_covered = |it: &&Version| it.lost.is_none_or(|lost| lost.phase >= arrived);
            let covered = || versions.iter().filter(is_covered);
            let earlier = covered().rfind(|it| overwrite && it.written < Phase::Mistakes);
            let wanted = earlier.or(Some(last).filter(is_covered))?;
            wanted.lost.map(|_| (key.clone(), wanted.len))
        };
        self.keys.iter().filter_map(restored).collect()
    }

    /// The values that each command has removed.
    fn changes(&self) -> BTreeSet<Restored> {
        let mut changes = BTreeMap::<usize, Restored>::new();
        for (key, versions) in &self.keys {
            for version in versions {
                if let Some(lost) = version.lost {
                    let change = changes.entry(lost.command).or_default();
                    change.insert(key.clone(), version.len);
                }
            }
        }
        changes.into_values().collect()
    }
}

fn preview(node: &Node, flags: &str) -> Restored {
    let line = format!("undo -r /n {flags} --dry-run --json --db notes");
    let output = harness::output(&mut node.cli(&line.split(' ').collect::<Vec<_>>()), "");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!errors.contains("extent"), "{errors}");
    let lines = String::from_utf8(output.stdout).unwrap();
    let listed = lines.lines().flat_map(serde_json::from_str::<LostValue>);
    listed.map(|it| (it.key, it.length as usize)).collect()
}

#[test]
fn undo_restores_what_the_model_expects_whether_or_not_the_peer_was_online() {
    for seed in 0..std::env::var("SEEDS").map_or(2, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let mut model = Model::default();
        let [writer, online, mut offline] = peers();
        let ticket = run(&writer, "share notes --uses 2");
        subscribe(&online, &ticket);
        subscribe(&offline, &ticket);
        model.run(&writer, Phase::AllOnline, &mut random);
        run(&writer, "put /synced x --require 3 --deadline 1m");
        offline.stop();
        model.run(&writer, Phase::OnePeerOff, &mut random);
        run(&writer, "put /synced x --require 2 --deadline 1m");
        let since = format!("--since {}", now(&online));
        model.run(&writer, Phase::Mistakes, &mut random);
        start(&mut offline);
        run(&writer, "put /synced x --require 3 --deadline 1m");

        let observers = [(&online, Phase::Mistakes), (&offline, Phase::OnePeerOff)];
        for (node, arrived) in observers {
            assert_eq!(preview(node, &since), model.since(arrived, false));
            let overwritten = preview(node, &format!("{since} --overwrite"));
            assert_eq!(overwritten, model.since(arrived, true));
            let ids: BTreeSet<_> = lost(node, "/n").into_iter().map(|it| it.change).collect();
            let undo = |id| preview(node, &format!("--change {id} --overwrite"));
            assert!(ids.iter().map(undo).collect::<BTreeSet<_>>() == model.changes());
        }

        let (node, arrived) = observers[usize::from(seed % 2 == 0)];
        let mut expected = model.values();
        wait_values(node, &expected);
        let restored = model.since(arrived, true).into_iter();
        expected.extend(restored.map(|(key, len)| (key, vec![b'x'; len])));
        let line = format!("undo -r /n {since} --overwrite --db notes");
        harness::output(&mut node.cli(&line.split(' ').collect::<Vec<_>>()), "");
        wait_values(&writer, &expected);
    }
}
