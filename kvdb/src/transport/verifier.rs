//! Verifies the blocks of all sync streams, skipping signatures that another peer has just delivered.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use crdt::{Block, BlockHash, Verifier, Zip215};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Up to this many signatures are verified inline, which is cheaper than a thread switch.
const MAX_INLINE_BLOCKS: usize = 4;
/// The maximum total size of the blocks that are verified inline.
const MAX_INLINE_BYTES: usize = 64 << 10;
/// The number of verified block hashes that are cached. A hash covers the block's signature, so a match needs no verification.
const CACHED_SIGNATURES: usize = 32;

#[derive(Debug)]
pub(super) struct BlockVerifier {
    /// Limits concurrent verifications to one fewer than the number of cores, so that a flood of blocks leaves a core for other work.
    permits: Arc<Semaphore>,
    cache: SignatureCache,
}

impl Default for BlockVerifier {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            permits: Arc::new(Semaphore::new(cores.saturating_sub(1).max(1))),
            cache: SignatureCache::default(),
        }
    }
}

impl BlockVerifier {
    /// Decodes and verifies the blocks of a frame, or describes the first invalid one.
    pub(super) async fn verify(&self, blocks: Vec<Bytes>) -> Result<Vec<Block>, String> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.map_err(|error| error.to_string())?;
        if blocks.len() <= MAX_INLINE_BLOCKS
            && blocks.iter().map(Bytes::len).sum::<usize>() <= MAX_INLINE_BYTES
        {
            return blocks.into_iter().map(|it| self.cache.verify(it)).collect();
        }
        let verify = move || {
            // Hold the permit until verification ends, even if the reader is cancelled.
            let _permit = permit;
            verify_all(blocks, &mut Zip215(rand::rng()))
        };
        crate::task::spawn_blocking(verify)
            .await
            .unwrap_or_else(|error| Err(error.to_string()))
    }
}

fn verify_all(blocks: Vec<Bytes>, verifier: &mut dyn Verifier) -> Result<Vec<Block>, String> {
    Block::verify_all(blocks, verifier)
        .into_iter()
        .map(|verdict| verdict.map_err(|error| error.to_string()))
        .collect()
}

/// The hashes of recently verified blocks. It serves live traffic, which has few blocks per frame and gains little from batch verification.
#[derive(Debug, Default)]
struct SignatureCache(Mutex<VecDeque<BlockHash>>);

impl SignatureCache {
    fn verify(&self, bytes: Bytes) -> Result<Block, String> {
        let block = crdt::Block::verify_single(bytes, |hash| self.0.lock().contains(hash))
            .map_err(|error| error.to_string())?;
        let mut valid = self.0.lock();
        valid.push_front(block.hash());
        valid.truncate(CACHED_SIGNATURES);
        Ok(block)
    }
}

#[cfg(test)]
mod tests {
    use crdt::{Answer, Author, DatabaseId, Draft, Ed25519Signer, RequestId, Signer as _, Stamp};

    use super::*;

    #[test]
    fn remembered_block_does_not_validate_a_changed_one() {
        let signer = Ed25519Signer::from_seed([1; 32]);
        let draft = Draft {
            database: DatabaseId([1; 32]),
            author: Author {
                public_key: signer.public_key(),
                nonce: 1,
            },
            seq: 1,
            stamp: Stamp(1),
            parents: Vec::new(),
            ops: Vec::new(),
            answers: vec![Answer {
                request: RequestId([1; 16]),
                ops: Vec::new(),
            }],
        };
        let good = Block::seal(draft, &signer).unwrap();
        let cache = SignatureCache::default();
        for at in 0..good.bytes().len() {
            assert_eq!(cache.verify(good.bytes().clone()).as_ref(), Ok(&good));
            let mut changed = good.bytes().to_vec();
            changed[at] ^= 1;
            assert!(cache.verify(changed.into()).is_err(), "byte {at}");
        }
    }
}
