//! Disk use relative to the payload.

use std::time::Duration;

use kvdb::{Batch, CompactOptions, Durability, Key, Node, NodeOptions};
use rand::{Rng as _, SeedableRng as _};

const KEY_BYTES: usize = 32;
const PAYLOAD_BYTES: usize = 64 << 20;
const BATCH_KEYS: usize = 64;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn compacted_store_is_at_most_130_percent_of_its_payload() {
    let mut random = rand::rngs::SmallRng::seed_from_u64(1);
    for value_bytes in [100, 4_096] {
        let dir = tempfile::tempdir().unwrap();
        let options = NodeOptions::new(dir.path()).durability(Durability::Buffered);
        let node = Node::open(options).await.unwrap();
        let db = node.database(&"demo".parse().unwrap()).await.unwrap();
        for _ in 0..PAYLOAD_BYTES / (KEY_BYTES + value_bytes) / BATCH_KEYS {
            let batch = (0..BATCH_KEYS).fold(Batch::new(), |batch, _| {
                let key = format!("/{:016x}/", random.next_u64());
                let mut value = vec![0; value_bytes];
                random.fill_bytes(&mut value);
                batch.put(Key::parse(&format!("{key:0<KEY_BYTES$}")).unwrap(), value)
            });
            db.batch(batch).await.unwrap();
        }
        let percent = || {
            let used = node.disk_use().unwrap();
            let percent = (used.live + used.history + used.engine) * 100 / PAYLOAD_BYTES as u64;
            println!("{value_bytes}-byte values: {percent} % of the payload, {used:?}");
            percent
        };
        assert!(percent() > 130);
        let options = CompactOptions {
            alone: true,
            min_age: Some(Duration::ZERO),
            max_bytes: Some(0),
        };
        db.compact(&options, |_| {}).await.unwrap();
        // RocksDB deletes obsolete files in the background.
        for attempt in (0..).take_while(|_| percent() > 130) {
            assert!(attempt < 10);
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}
