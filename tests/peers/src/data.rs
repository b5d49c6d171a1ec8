//! Keys, self-verifying values and the Zipfian distribution.

use std::sync::LazyLock;

use anyhow::{Result, ensure};
use bytes::Bytes;

use crate::rows::{LARGE, SMALL};

/// Values are slices of this much random data, which no block compressor can shrink.
const NOISE_BYTES: usize = 1 << 24;
/// YCSB's default skew.
const ZIPF_EXPONENT: f64 = 0.99;

static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut noise = vec![0; NOISE_BYTES + LARGE];
    rand::fill(&mut noise[..]);
    noise
});

/// The ids of the keys that are loaded before values of this size are read.
pub fn preloaded(size: usize) -> std::ops::Range<u64> {
    if size == SMALL {
        0..10_000
    } else {
        10_000..12_000
    }
}

/// A 32-byte key. Consecutive ids are scattered over the key space.
pub fn key(id: u64) -> String {
    const GOLDEN_RATIO: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    format!("/{:031x}", u128::from(id).wrapping_mul(GOLDEN_RATIO) >> 4)
}

/// A new value: the key's id, an offset, and the noise at that offset.
pub fn value(id: u64, size: usize) -> Bytes {
    let offset = rand::random_range(0..NOISE_BYTES);
    let noise = &NOISE[offset..][..size - size_of::<u64>() - size_of::<usize>()];
    [&id.to_le_bytes()[..], &offset.to_le_bytes(), noise]
        .concat()
        .into()
}

/// Checks every byte of a value that was read.
pub fn verify(id: u64, size: usize, value: Option<&[u8]>) -> Result<()> {
    let intact = || {
        let (offset, noise) = value?
            .strip_prefix(&id.to_le_bytes())?
            .split_first_chunk()?;
        Some(
            value?.len() == size
                && NOISE
                    .get(usize::from_le_bytes(*offset)..)?
                    .starts_with(noise),
        )
    };
    ensure!(
        intact() == Some(true),
        "{} is missing or has a wrong value",
        key(id)
    );
    Ok(())
}

/// The id of a preloaded small value.
pub fn zipfian() -> u64 {
    static CUMULATIVE: LazyLock<Vec<f64>> = LazyLock::new(|| {
        let sums = preloaded(SMALL).scan(0.0, |sum, id| {
            *sum += ((id + 1) as f64).powf(-ZIPF_EXPONENT);
            Some(*sum)
        });
        sums.collect()
    });
    let point = rand::random_range(0.0..CUMULATIVE[CUMULATIVE.len() - 1]);
    CUMULATIVE.partition_point(|sum| *sum < point) as u64
}
