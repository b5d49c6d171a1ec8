//! Signature verification that skips blocks which another peer has just delivered.

use std::cell::RefCell;
use std::collections::VecDeque;

use crdt::{Signed, Verifier, Zip215};

/// Valid signatures that each thread remembers. A signed message is a short hash.
const REMEMBERED: usize = 16;

thread_local! {
    static VALID: RefCell<VecDeque<Signed>> = const { RefCell::new(VecDeque::new()) };
}

/// For live traffic, which has few blocks per frame and gains little from batch verification.
pub(super) struct CachingVerifier;

impl Verifier for CachingVerifier {
    fn verify(&mut self, batch: &[Signed]) -> Vec<bool> {
        VALID.with_borrow_mut(|valid| batch.iter().map(|signed| verify(valid, signed)).collect())
    }
}

fn verify(valid: &mut VecDeque<Signed>, signed: &Signed) -> bool {
    if valid.contains(signed) {
        return true;
    }
    let is_valid = Zip215(rand::rng()).verify(std::slice::from_ref(signed)) == [true];
    if is_valid {
        valid.push_front(signed.clone());
        valid.truncate(REMEMBERED);
    }
    is_valid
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
        for _ in 0..2 {
            assert_eq!(CachingVerifier.verify(&batch), [true, false, false]);
        }
    }
}
