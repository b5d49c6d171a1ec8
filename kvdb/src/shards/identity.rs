//! The node's identity: an ed25519 key in a file of its own.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::signature::Ed25519KeyPair;
use crdt::{Ed25519Signer, Signer};
use libp2p::identity::{KeyType, Keypair};

use crate::error::OpenError;
use crate::fs::write_synced;

const FILE: &str = "identity.key";
/// Longest identity file that is read.
const MAX_BYTES: u64 = 1024;

/// Gives the same signatures as [`Ed25519Signer`], with the assembly code that TLS already links.
pub(crate) struct BlockSigner {
    fast: Ed25519KeyPair,
    /// Takes over if the C library reports an error, since signing must not fail.
    portable: Ed25519Signer,
}

impl BlockSigner {
    /// `None` unless the identity is an ed25519 key.
    pub(crate) fn of(keypair: &Keypair) -> Option<Self> {
        let seed = keypair.clone().try_into_ed25519().ok()?.secret();
        Some(Self {
            fast: Ed25519KeyPair::from_seed_unchecked(seed.as_ref()).ok()?,
            portable: kvdb_proto::identity::signer(keypair)?,
        })
    }
}

impl Signer for BlockSigner {
    fn public_key(&self) -> [u8; 32] {
        self.portable.public_key()
    }

    fn sign(&self, message: &[u8]) -> [u8; 64] {
        let signature = self.fast.try_sign(message).ok();
        (signature.and_then(|signature| signature.as_ref().try_into().ok()))
            .unwrap_or_else(|| self.portable.sign(message))
    }
}

pub(crate) fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(FILE)
}

/// Reads a data directory's identity, or generates one and syncs it to disk before returning it.
pub(crate) fn load_or_create(data_dir: &Path) -> Result<Keypair, OpenError> {
    let path = path(data_dir);
    let bad = |reason: String| OpenError::Identity {
        path: path.clone(),
        reason,
    };
    match File::open(&path) {
        Ok(file) => {
            let mut bytes = Vec::new();
            file.take(MAX_BYTES)
                .read_to_end(&mut bytes)
                .map_err(|error| bad(error.to_string()))?;
            let keypair =
                Keypair::from_protobuf_encoding(&bytes).map_err(|error| bad(error.to_string()))?;
            if keypair.key_type() == KeyType::Ed25519 {
                Ok(keypair)
            } else {
                Err(bad("it is not an ed25519 key".to_owned()))
            }
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let keypair = Keypair::generate_ed25519();
            let bytes = keypair
                .to_protobuf_encoding()
                .map_err(|error| bad(error.to_string()))?;
            write_synced(data_dir, &path, &bytes).map_err(|error| bad(error.to_string()))?;
            Ok(keypair)
        }
        Err(error) => Err(bad(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_signers_give_the_same_signature() {
        let BlockSigner { fast, portable } = BlockSigner::of(&Keypair::generate_ed25519()).unwrap();
        assert_eq!(fast.sign(b"block").as_ref(), portable.sign(b"block"));
    }

    #[test]
    fn an_identity_is_kept_and_a_damaged_one_refused() {
        let dir = tempfile::tempdir().unwrap();
        let made = load_or_create(dir.path()).unwrap();
        assert_eq!(load_or_create(dir.path()).unwrap().public(), made.public());
        assert!(kvdb_proto::identity::signer(&made).is_some());
        std::fs::write(dir.path().join(FILE), b"garbage").unwrap();
        let error = load_or_create(dir.path()).unwrap_err();
        assert!(matches!(error, OpenError::Identity { .. }), "{error}");
    }
}
