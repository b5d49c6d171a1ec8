//! The limits, the choice of an undo, and the stored form. The store's tests cover what commits and joins lose.

use crdt::ReplicaId;

use super::*;
use crate::format::layout::Writer;

fn lost(revision: u64, stamp: u64, queue: Queue, len: u32) -> TrashedValue {
    TrashedValue {
        key: Key::parse("/a").unwrap(),
        dot: Dot {
            replica: ReplicaId([1; 16]),
            seq: stamp,
        },
        stamp: Stamp(stamp),
        len,
        value: None,
        kind: LossKind::Replaced,
        remover: Some([2; 32]),
        lost_at: WallTime(1_000 * revision),
        revision,
        request: 0,
        extent: Extent::Unknown,
        queue,
    }
}

#[test]
fn overwritten_values_have_a_limit_of_their_own() {
    let mut totals = TrashTotals::default();
    totals.add(&lost(1, 1, Queue::LongLived, 300 << 20));
    totals.add(&lost(2, 2, Queue::Overwritten, 255 << 20));
    let excess = |totals: &TrashTotals, limit| Queue::ALL.map(|it| totals.excess(it, limit));
    assert_eq!(excess(&totals, 1 << 30), [0; 3]);
    assert_eq!(excess(&totals, 555 << 20), [328; 3]);
    totals.add(&lost(3, 3, Queue::Overwritten, 1 << 20));
    assert_eq!(excess(&totals, 1 << 30), [328, 0, 0]);
}

#[test]
fn undo_takes_the_winner_of_the_last_loss_or_the_latest_value_before_a_time() {
    let all = [(1, 10), (2, 2_100), (2, 20), (3, 3_500), (3, 3_600)];
    let all = all.map(|(revision, ms)| lost(revision, ms << 16, Queue::LongLived, 600));
    let chosen = |choice: UndoChoice| {
        let better = |best, next| {
            if choice.prefers(next, best) {
                Some(next)
            } else {
                best
            }
        };
        all.iter().fold(None, better).map(|it| it.stamp.unix_ms())
    };
    assert_eq!(chosen(UndoChoice::Last), Some(3_600));
    assert_eq!(chosen(UndoChoice::LastSince(WallTime(1_000))), Some(3_600));
    assert_eq!(chosen(UndoChoice::LastSince(WallTime(3_001))), None);
    assert_eq!(chosen(UndoChoice::AsOf(WallTime(15))), Some(10));
    assert_eq!(chosen(UndoChoice::AsOf(WallTime(1_000))), Some(20));
    assert_eq!(chosen(UndoChoice::AsOf(WallTime(2_500))), Some(3_600));
    assert_eq!(chosen(UndoChoice::Change(all[2].change())), Some(2_100));
}

#[test]
fn change_ids_sort_as_text_and_parse_only_whole() {
    let ids = [9, 10, 16, 4_096].map(|revision| lost(revision, 1, Queue::LongLived, 1).change());
    let texts = ids.map(|id| id.to_string());
    assert!(ids.is_sorted() && texts.is_sorted());
    assert_eq!(texts[0], "00000002328-0000000009-0000");
    for (id, text) in ids.iter().zip(&texts) {
        assert_eq!(text.parse(), Ok(*id));
        for end in 0..text.len() {
            assert!(text[..end].parse::<ChangeId>().is_err());
        }
    }
}

#[test]
fn entry_has_a_fixed_form_and_every_truncation_of_it_is_refused() {
    let mut entry = lost(3, 4, Queue::ShortLived, 2);
    entry.value = Some(Bytes::from_static(b"hi"));
    let key = TrashKeys(7).entry(&entry.key, &entry.dot);
    let mut record = Writer::default();
    entry.encode(&mut record);
    let record = record.bytes();
    let writer = "01".repeat(16);
    assert_eq!(
        hex::encode(&key),
        format!("00000007fffe032f6100{writer}0000000000000004")
    );
    let fields = "010101 0000000000000bb8 0000000000000003 0000000000000004 00000002 02";
    assert_eq!(
        hex::encode(record),
        fields.replace(' ', "") + &"02".repeat(32) + "00006869"
    );
    assert_eq!(TrashedValue::decode(&key, record), Ok(entry.clone()));
    assert!((0..record.len()).all(|len| TrashedValue::decode(&key, &record[..len]).is_err()));
    assert!((0..key.len() - 1).all(|len| TrashedValue::decode(&key[..len], record).is_err()));
    let released = fields.replace(' ', "").replace("0000000202", "0000000201");
    let released = hex::decode(released + &"02".repeat(32) + "6869").unwrap();
    assert_eq!(TrashedValue::decode(&key, &released), Ok(entry.clone()));
    entry.request = 0x0102;
    let change = "00000002328-0000000009-0001-0a0b0c0d0e0f10111213";
    entry.extent = Extent::Linked(change.parse().unwrap());
    assert_eq!(entry.change().to_string(), change);
    let mut record = Writer::default();
    entry.encode(&mut record);
    let id = "000000000000232800000000000000090001";
    let end = format!("04{}0102{id}0a0b0c0d0e0f101112136869", "02".repeat(32));
    assert!(hex::encode(record.bytes()).ends_with(&end));
    assert_eq!(
        TrashedValue::decode(&key, record.bytes()),
        Ok(entry.clone())
    );
    let queued = QueuedEntry::decode(&TrashKeys(7).queued(&entry)).unwrap();
    assert_eq!(
        (queued.lost_at, queued.dot, queued.key),
        (entry.lost_at, entry.dot, entry.key)
    );
}
