//! Disk use relative to the payload.

use harness::embedded::eventually;
use kvdb::{Batch, Key};
use rand::{Rng as _, SeedableRng as _};

use crate::support::{ALL_HISTORY, buffered, open_demo};

const KEY_BYTES: usize = 32;
const PAYLOAD_BYTES: usize = 64 << 20;
const BATCH_KEYS: usize = 64;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn compacted_store_is_at_most_130_percent_of_its_payload() {
    let mut random = rand::rngs::SmallRng::seed_from_u64(1);
    for value_bytes in [100, 4_096] {
        let dir = tempfile::tempdir().unwrap();
        let (node, db) = open_demo(buffered(&dir)).await;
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
        // The history has a second copy only of small values.
        if value_bytes == 100 {
            assert!(percent() > 130);
        }
        db.compact(&ALL_HISTORY, |_| {}).await.unwrap();
        // RocksDB deletes obsolete files in the background.
        eventually("the store to shrink", async || percent() <= 130).await;
    }
}
