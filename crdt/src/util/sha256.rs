//! SHA-256, by `ring` if that feature is on. Without SHA instructions, its vector code is about twice as fast as `sha2`.

#[cfg(not(feature = "ring"))]
use sha2::Digest as _;

#[cfg(feature = "ring")]
pub(crate) struct Sha256(ring::digest::Context);
#[cfg(not(feature = "ring"))]
pub(crate) struct Sha256(sha2::Sha256);

#[cfg(feature = "ring")]
impl Sha256 {
    pub(crate) fn new() -> Self {
        Self(ring::digest::Context::new(&ring::digest::SHA256))
    }

    pub(crate) fn finalize(self) -> [u8; 32] {
        let mut hash = [0; 32];
        hash.copy_from_slice(self.0.finish().as_ref());
        hash
    }
}

#[cfg(not(feature = "ring"))]
impl Sha256 {
    pub(crate) fn new() -> Self {
        Self(sha2::Sha256::new())
    }

    pub(crate) fn finalize(self) -> [u8; 32] {
        self.0.finalize().into()
    }
}

impl Sha256 {
    pub(crate) fn digest(bytes: impl AsRef<[u8]>) -> [u8; 32] {
        Self::new_with_prefix(bytes).finalize()
    }

    pub(crate) fn new_with_prefix(bytes: impl AsRef<[u8]>) -> Self {
        Self::new().chain_update(bytes)
    }

    pub(crate) fn update(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.update(bytes.as_ref());
    }

    pub(crate) fn chain_update(mut self, bytes: impl AsRef<[u8]>) -> Self {
        self.update(bytes);
        self
    }
}
