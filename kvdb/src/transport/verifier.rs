//! Verifies the blocks of all sync streams, skipping signatures that another peer has just delivered.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use crdt::{Block, Signed, Verifier, Zip215};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Up to this many signatures are verified inline, which is cheaper than a thread switch.
const MAX_INLINE_BLOCKS: usize = 4;
/// The same for bytes.
const MAX_INLINE_BYTES: usize = 64 << 10;
/// Valid signatures that are cached. A signed message is a short hash.
const CACHED_SIGNATURES: usize = 32;

#[derive(Debug)]
pub(super) struct BlockVerifier {
    /// One permit fewer than the cores, so that a flood leaves one for other work.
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
            return verify_all(blocks, &mut &self.cache);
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

/// For live traffic, which has few blocks per frame and gains little from batch verification.
#[derive(Debug, Default)]
struct SignatureCache(Mutex<VecDeque<Signed>>);

impl SignatureCache {
    fn is_valid(&self, signed: &Signed) -> bool {
        if self.0.lock().contains(signed) {
            return true;
        }
        let is_valid = Zip215(rand::rng()).verify(std::slice::from_ref(signed)) == [true];
        if is_valid {
            let mut valid = self.0.lock();
            valid.push_front(signed.clone());
            valid.truncate(CACHED_SIGNATURES);
        }
        is_valid
    }
}

impl Verifier for &SignatureCache {
    fn verify(&mut self, batch: &[Signed]) -> Vec<bool> {
        batch.iter().map(|signed| self.is_valid(signed)).collect()
    }
}

#[cfg(test)]
mod tests {
    use crdt::{Ed25519Signer, Signer as _};

    use super::*;

    #[test]
    fn a_remembered_signature_is_valid_only_for_its_message_and_key() {
        let signer = Ed25519Signer::from_seed([1; 32]);
        let good = Signed {
            public_key: signer.public_key(),
            signature: signer.sign(b"a"),
            message: b"a".to_vec(),
        };
        let (mut message, mut key) = (good.clone(), good.clone());
        message.message = b"b".to_vec();
        key.public_key = Ed25519Signer::from_seed([2; 32]).public_key();
        let batch = [good, message, key];
        let mut cache = &SignatureCache::default();
        for _ in 0..2 {
            assert_eq!(cache.verify(&batch), [true, false, false]);
        }
    }
}
