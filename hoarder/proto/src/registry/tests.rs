use super::*;
use crate::limits::MAX_RECORD_BYTES;
use crate::testing::member;
use crate::{Durability, StoreId};

fn name(text: &str) -> DatabaseName {
    DatabaseName::parse(text).unwrap()
}

fn settings() -> Settings {
    Settings {
        holders: 3,
        least: 2,
        durability: Durability::Require(2),
        creator: member(1),
        change: 7,
    }
}

fn claim() -> Claim {
    Claim {
        state: ClaimState::Ready,
        store: StoreId([5; 16]),
        was_ready: true,
        ever_ready: true,
    }
}

#[test]
fn highest_stage_counts_and_only_for_its_version_of_the_settings() {
    let id = DatabaseId::of(&name("a"), 0);
    let mut registry = Registry::default();
    let mut apply = |entries: Vec<(Key, Option<Bytes>)>| {
        for (key, value) in entries {
            registry.apply(&key, value.as_ref());
        }
        let settings = registry.live(&id).unwrap().settings;
        (settings.holders, settings.write_quorum())
    };
    let grow = |stage: Stage| vec![stage.entry(&id, 7).unwrap()];
    assert_eq!(
        apply(settings().entries(&name("a"), 0, Some(Stage::Single))),
        (1, 1)
    );
    assert_eq!(apply(grow(Stage::Pair)), (2, 2));
    assert_eq!(apply(grow(Stage::Copying)), (2, 2));
    let explicit = Settings {
        change: 8,
        ..Stage::Single.apply(&settings())
    };
    assert_eq!(apply(explicit.entries(&name("a"), 0, None)), (1, 1));
    assert_eq!(apply(grow(Stage::Full)), (1, 1));
    for text in ["7", "7.4", "07.1", "+7.1", "7.01", ".1"] {
        assert_eq!(Stage::parse(text), None, "{text}");
    }
}

#[test]
fn highest_configuration_counts_until_a_recovery_voids_it() {
    let id = DatabaseId::of(&name("a"), 0);
    let mut registry = Registry::default();
    let mut apply = |entries: Entries| {
        for (key, value) in entries {
            registry.apply(&key, value.as_ref());
        }
        registry.holders(&id).configuration.current.clone()
    };
    let voters = |peer| Voters::new([member(peer)], 2);
    let record = |number, peer| {
        Configurations::default().replace(id, number, Configuration::of(voters(peer)))
    };
    apply(settings().entries(&name("a"), 0, None));
    assert_eq!(
        apply(vec![(
            claim_key(&id, &member(1)).unwrap(),
            Some(claim().encode())
        )]),
        voters(1)
    );
    assert_eq!(apply(record(10, 2)), voters(2));
    assert_eq!(apply(record(9, 3)), voters(2));
    assert_eq!(
        apply(vec![(recovered_key(&id).unwrap(), Some(encode_number(5)))]),
        voters(1)
    );
    assert_eq!(apply(record(11, 3)), voters(1));
}

#[test]
fn configurations_have_golden_bytes_and_reject_truncation() {
    let joint = Configuration {
        number: 7,
        next: Some(Voters::new([member(2)], 3)),
        ..Configuration::of(Voters::new([member(1)], 2))
    };
    let bytes = joint.encode();
    let peer = |number| hex::encode(member(number).to_bytes());
    assert_eq!(
        hex::encode(&bytes),
        format!("8a020700815826{}02000102815826{}03", peer(1), peer(2))
    );
    assert_eq!(Configuration::decode(&bytes), Ok(joint));
    assert!((0..bytes.len()).all(|end| Configuration::decode(&bytes.slice(..end)).is_err()));
}

#[test]
fn records_have_golden_bytes_and_round_trip() {
    let hex = |bytes: &Bytes| hex::encode(bytes);
    let peer = hex(&Bytes::from(member(1).to_bytes()));
    assert_eq!(
        hex(&settings().encode()),
        format!("87010302 00 025826{peer} 07").replace(' ', "")
    );
    assert_eq!(
        hex(&claim().encode()),
        format!("85010150{}0101", "05".repeat(16))
    );
    assert_eq!(hex(&encode_number(300)), "820119012c");
    let record = StoreRecord {
        store: StoreId([6; 16]),
        opening: 3,
    };
    assert_eq!(
        hex(&record.encode()),
        format!("830150{}03", "06".repeat(16))
    );
    assert_eq!(Settings::decode(&settings().encode()), Ok(settings()));
    assert_eq!(Claim::decode(&claim().encode()), Ok(claim()));
    assert_eq!(records::decode::<StoreRecord>(&record.encode()), Ok(record));
    assert_eq!(decode_number(&encode_number(300)), Ok(300));
    // A claim cannot be ready without having been so.
    let bad = Claim {
        was_ready: false,
        ..claim()
    };
    assert!(Claim::decode(&bad.encode()).is_err());
    assert!(
        Settings::decode(
            &Settings {
                holders: 6,
                ..settings()
            }
            .encode()
        )
        .is_err()
    );
    assert!(
        Settings::decode(
            &Settings {
                least: 4,
                ..settings()
            }
            .encode()
        )
        .is_err()
    );
    assert_eq!(registry_id(), registry_id());
}

#[test]
fn entries_come_and_go() {
    let mut registry = Registry::default();
    let id = DatabaseId::of(&name("a"), 0);
    let touched = registry.apply(
        &database_key(&name("a"), 0).unwrap(),
        Some(&settings().encode()),
    );
    assert_eq!(touched, Touched::Databases(vec![id]));
    registry.apply(
        &claim_key(&id, &member(2)).unwrap(),
        Some(&claim().encode()),
    );
    assert_eq!(
        registry.claims(&id),
        &BTreeMap::from([(member(2), claim())])
    );
    assert_eq!(registry.live(&id).unwrap().settings, &settings());
    registry.apply(&claim_key(&id, &member(2)).unwrap(), None);
    assert!(registry.claims(&id).is_empty());
    let record = StoreRecord {
        store: StoreId([6; 16]),
        opening: 3,
    };
    assert_eq!(
        registry.apply(&store_key(&member(2)).unwrap(), Some(&record.encode())),
        Touched::Store(member(2))
    );
    assert_eq!(registry.store(&member(2)), Some(&record));
    let declined = declined_key(&id, &member(2)).unwrap();
    assert_eq!(
        registry.apply(&declined, Some(&encode_number(0))),
        Touched::Databases(vec![id])
    );
    assert_eq!(
        (
            registry.declined(&id).len(),
            registry.declined_by(&member(2)).collect::<Vec<_>>()
        ),
        (1, vec![id])
    );
    registry.apply(&declined, None);
    assert!(registry.declined(&id).is_empty() && registry.declined.is_empty());
    let added = member_key(&member(4)).unwrap();
    for (number, known_to_all) in [(0, false), (1, true)] {
        assert_eq!(
            registry.apply(&added, Some(&encode_number(number))),
            Touched::Added(member(4))
        );
        assert_eq!(
            registry.added(),
            &BTreeMap::from([(member(4), known_to_all)])
        );
    }
    let forgotten = forgotten_key(&member(2)).unwrap();
    assert_eq!(
        registry.apply(&forgotten, Some(&encode_number(0))),
        Touched::Forgotten(member(2))
    );
}

#[test]
fn raised_least_applies_only_to_its_version_of_the_settings() {
    let id = DatabaseId::of(&name("a"), 0);
    let key = database_key(&name("a"), 0).unwrap();
    let mut registry = Registry::default();
    let mut least = |key: &Key, value: Bytes| {
        registry.apply(key, Some(&value));
        registry.live(&id).map(|live| live.least)
    };
    assert_eq!(
        least(
            &key,
            Settings {
                least: 3,
                ..settings()
            }
            .encode()
        ),
        Some(2),
        "a level 1 record is corrected"
    );
    let settings = || Settings {
        durability: Durability::Require(3),
        ..settings()
    };
    assert_eq!(least(&key, settings().encode()), Some(2));
    assert_eq!(least(&raised_key(&id).unwrap(), encode_number(7)), Some(3));
    let lowered = Settings {
        holders: 1,
        least: 1,
        change: 8,
        ..settings()
    };
    assert_eq!(least(&key, lowered.encode()), Some(1));
    assert_eq!(
        least(
            &key,
            Settings {
                holders: 3,
                change: 9,
                ..lowered
            }
            .encode()
        ),
        Some(1)
    );
    assert_eq!(least(&raised_key(&id).unwrap(), encode_number(9)), Some(3));
}

#[test]
fn re_created_name_has_a_new_id_and_the_highest_drop_counts() {
    let mut registry = Registry::default();
    let old = DatabaseId::of(&name("a"), 0);
    let new = DatabaseId::of(&name("a"), 2);
    registry.apply(
        &database_key(&name("a"), 0).unwrap(),
        Some(&settings().encode()),
    );
    registry.apply(
        &dropped_key(&name("a"), &member(1)).unwrap(),
        Some(&encode_number(1)),
    );
    assert!(registry.is_dropped(&old));
    assert_eq!(registry.current(&name("a")), None);
    assert_eq!(registry.dropped_below(&name("a")), 1);
    registry.apply(
        &dropped_key(&name("a"), &member(2)).unwrap(),
        Some(&encode_number(2)),
    );
    assert_eq!(registry.dropped_below(&name("a")), 2);
    registry.apply(
        &database_key(&name("a"), 2).unwrap(),
        Some(&settings().encode()),
    );
    assert_eq!(registry.current(&name("a")).unwrap().0, new);
    assert_eq!(registry.live(&old), None);
    // Old settings that come once more, late, bring nothing back.
    registry.apply(
        &database_key(&name("a"), 0).unwrap(),
        Some(&settings().encode()),
    );
    assert_eq!(registry.current(&name("a")).unwrap().0, new);
    assert_eq!(registry.all().count(), 1);
}

#[test]
fn invalid_entries_are_ignored_and_counted() {
    let mut registry = Registry::default();
    let good = settings().encode();
    let bad = [
        ("/database/a/00", good.clone()),
        ("/database/a/x", good.clone()),
        ("/database/a", good.clone()),
        ("/database/a/0/b", good.clone()),
        ("/claim/00/x", claim().encode()),
        ("/nothing/a/b", good.clone()),
        ("/dropped/a/nobody", encode_number(5)),
    ];
    for (text, value) in &bad {
        assert_eq!(
            registry.apply(&Key::parse(text).unwrap(), Some(value)),
            Touched::Nothing,
            "{text}"
        );
    }
    assert_eq!(registry.refused(), bad.len() as u64);
    assert_eq!(
        registry,
        Registry {
            refused: registry.refused,
            ..Registry::default()
        }
    );
}

#[test]
fn record_overwritten_by_an_invalid_value_is_removed() {
    let id = DatabaseId::of(&name("a"), 0);
    let mut registry = Registry::default();
    let key = claim_key(&id, &member(2)).unwrap();
    registry.apply(&key, Some(&claim().encode()));
    assert_eq!(
        registry.apply(&key, Some(&Bytes::from_static(b"x"))),
        Touched::Databases(vec![id])
    );
    assert_eq!((registry.claims(&id).len(), registry.refused()), (0, 1));
}

/// Odd and good entries that are kept, tried again by every run.
#[test]
fn registry_state_depends_only_on_its_entries() {
    let package = std::env::var("CARGO_MANIFEST_DIR").unwrap();
    let files =
        std::fs::read_dir(std::path::Path::new(&package).join("../../fuzz/corpus/registry"))
            .unwrap();
    assert!(
        files
            .map(|file| read_any(&std::fs::read(file.unwrap().path()).unwrap()))
            .sum::<u64>()
            > 9,
        "no entry is good"
    );
}

#[test]
fn records_have_a_limit() {
    let refused = |bytes: usize| {
        let mut record = encode_number(300).to_vec();
        record.resize(bytes, 0);
        decode_number(&Bytes::from(record)).err()
    };
    // Only the padding is wrong.
    assert!(matches!(
        refused(MAX_RECORD_BYTES),
        Some(WireError::Cbor(_))
    ));
    assert_eq!(
        refused(MAX_RECORD_BYTES + 1),
        Some(WireError::FrameLength {
            bytes: MAX_RECORD_BYTES as u64 + 1
        })
    );
}

#[test]
fn database_count_stays_correct_through_drops_and_re_creation() {
    let mut registry = Registry::default();
    let value = settings().encode();
    let mut apply = |key: Option<Key>, value: Option<&Bytes>| {
        registry.apply(&key.unwrap(), value);
        assert_eq!(registry.count(), registry.all().count());
        registry.count()
    };
    let made = |text, generation| database_key(&name(text), generation);
    assert_eq!(
        [
            apply(made("a", 0), Some(&value)),
            apply(made("b", 0), Some(&value))
        ],
        [1, 2]
    );
    assert_eq!(apply(made("a", 0), Some(&value)), 2, "the same once more");
    assert_eq!(
        apply(dropped_key(&name("a"), &member(1)), Some(&encode_number(1))),
        1
    );
    assert_eq!(
        apply(dropped_key(&name("a"), &member(2)), Some(&encode_number(1))),
        1
    );
    assert_eq!(apply(made("a", 1), Some(&value)), 2);
    assert_eq!(apply(made("b", 0), None), 1);
}

#[test]
fn majorities_and_halves_always_meet() {
    for known in 1..20 {
        assert!(majority(known) + half(known) > known);
    }
}
