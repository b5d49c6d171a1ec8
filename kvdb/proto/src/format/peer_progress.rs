//! The peer progress file `holders`: text with a checksum on its last line.

use std::fmt::Write as _;

use crdt::{DatabaseId, Dot, VersionVector};
use hex::FromHex;
use libp2p_identity::PeerId;
use sha2::{Digest as _, Sha256};

use crate::limits::MAX_KNOWN_BYTES;
use crate::peer_status::PeerProgress;

const HEAD: &str = "kvdb-holders 2\n";
/// The version of releases up to 0.8.0. It marks no early peers, so those are the peers whose copies were empty.
const HEAD_1: &str = "kvdb-holders 1\n";
const EARLY: &str = "early ";

/// Encodes one line per database and peer: the database id, the peer id and the version vector as dots. The line of an early peer has a
/// prefix and no dots. The last line is the hash of the preceding text. Also returns the number of lines that did not fit within the size
/// limit.
pub fn encode(progress: &PeerProgress) -> (String, usize) {
    let mut text = HEAD.to_owned();
    let mut left_out = 0;
    let mut push = |line: String| {
        if text.len() + line.len() <= MAX_KNOWN_BYTES {
            text.push_str(&line);
        } else {
            left_out += 1;
        }
    };
    for (database, peers) in &progress.holders {
        for (peer, durable) in peers {
            let dots: String = durable
                .iter()
                .fold(String::new(), |mut dots, (replica, seq)| {
                    // Writing into a string cannot fail.
                    let _ = write!(dots, " {}", Dot { replica, seq });
                    dots
                });
            push(format!("{database} {peer}{dots}\n"));
        }
    }
    for (database, peers) in &progress.early {
        for peer in peers {
            push(format!("{EARLY}{database} {peer}\n"));
        }
    }
    let hash = hex::encode(Sha256::digest(&text));
    let _ = writeln!(text, "sha256 {hash}");
    (text, left_out)
}

/// `None` if the text is truncated, corrupt or in another format.
pub fn decode(text: &str) -> Option<PeerProgress> {
    let (body, hash) = text.strip_suffix('\n')?.rsplit_once("sha256 ")?;
    if hash != hex::encode(Sha256::digest(body)) {
        return None;
    }
    let mut progress = PeerProgress::default();
    let lines = body
        .strip_prefix(HEAD)
        .or_else(|| body.strip_prefix(HEAD_1))?;
    for line in lines.lines() {
        let early = line.strip_prefix(EARLY);
        let mut words = early.unwrap_or(line).split(' ');
        let database = DatabaseId(FromHex::from_hex(words.next()?).ok()?);
        let peer: PeerId = words.next()?.parse().ok()?;
        if early.is_some() {
            progress.early.entry(database).or_default().insert(peer);
            continue;
        }
        let dots: Option<VersionVector> = words
            .map(|dot| dot.parse::<Dot>().ok().map(|dot| (dot.replica, dot.seq)))
            .collect();
        let dots = dots?;
        if body.starts_with(HEAD_1) && dots.is_empty() {
            progress.early.entry(database).or_default().insert(peer);
        }
        progress
            .holders
            .entry(database)
            .or_default()
            .insert(peer, dots);
    }
    Some(progress)
}

/// Fuzzing entry point: asserts that the text is either rejected or survives a round trip. Returns whether it decoded. Also tries the text
/// with a valid checksum appended.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(text: &str) -> bool {
    let hashed = format!("{text}sha256 {}\n", hex::encode(Sha256::digest(text)));
    decode(text)
        .or_else(|| decode(&hashed))
        .is_some_and(|progress| {
            assert_eq!(decode(&encode(&progress).0).as_ref(), Some(&progress));
            true
        })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crdt::ReplicaId;

    use super::*;
    use crate::peer_status::{EarlyPeers, Holders};

    fn vv(entries: &[(u8, u64)]) -> VersionVector {
        entries
            .iter()
            .map(|(replica, seq)| (ReplicaId([*replica; 16]), *seq))
            .collect()
    }

    #[test]
    fn what_is_written_is_read_and_nothing_that_is_damaged() {
        let one = PeerId::random();
        let other = PeerId::random();
        let peers = BTreeMap::from([(one, vv(&[(1, 7), (2, u64::MAX >> 1)])), (other, vv(&[]))]);
        let holders = Holders::from([
            (DatabaseId([0xab; 32]), peers),
            (DatabaseId([1; 32]), BTreeMap::from([(one, vv(&[(3, 1)]))])),
        ]);
        let early = EarlyPeers::from([(DatabaseId([2; 32]), [one, other].into())]);
        let progress = PeerProgress { holders, early };
        let (text, left_out) = encode(&progress);
        assert_eq!((decode(&text), left_out), (Some(progress), 0));
        let empty = PeerProgress::default();
        assert_eq!(decode(&encode(&empty).0), Some(empty));
        for at in 0..text.len() {
            assert_eq!(decode(&text[..at]), None, "cut at {at}");
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            assert_eq!(
                decode(&String::from_utf8_lossy(&bytes)),
                None,
                "byte {at} changed"
            );
        }
    }

    #[test]
    fn both_versions_are_read() {
        let peer = PeerId::random();
        let database = DatabaseId([1; 32]);
        let sealed =
            |body: String| format!("{body}sha256 {}\n", hex::encode(Sha256::digest(&body)));
        let mut progress = PeerProgress::default();
        progress.holders.insert(database, [(peer, vv(&[]))].into());
        let text = sealed(format!("kvdb-holders 2\n{database} {peer}\n"));
        assert_eq!(decode(&text).as_ref(), Some(&progress));
        progress.early.insert(database, [peer].into());
        let text = sealed(format!("kvdb-holders 1\n{database} {peer}\n"));
        assert_eq!(decode(&text).as_ref(), Some(&progress));
        let text = sealed(format!(
            "kvdb-holders 2\n{database} {peer}\nearly {database} {peer}\n"
        ));
        assert_eq!(encode(&progress).0, text);
    }

    #[test]
    fn files_from_fuzzing_are_refused_or_say_the_same_again() {
        assert!(crate::corpus::texts(read_any) > 0, "not one");
    }

    #[test]
    fn no_more_is_written_than_the_limit() {
        let wide = vv(&(0..=255)
            .map(|replica| (replica, u64::MAX >> 1))
            .collect::<Vec<_>>());
        let peers: BTreeMap<PeerId, VersionVector> =
            (0..64).map(|_| (PeerId::random(), wide.clone())).collect();
        let holders: Holders = (0..32)
            .map(|n| (DatabaseId([n; 32]), peers.clone()))
            .collect();
        let early = EarlyPeers::new();
        let (text, left_out) = encode(&PeerProgress { holders, early });
        let kept: usize = decode(&text)
            .unwrap()
            .holders
            .values()
            .map(BTreeMap::len)
            .sum();
        assert!(
            text.len() <= MAX_KNOWN_BYTES + 128 && left_out > 0 && kept + left_out == 64 * 32,
            "{kept} {left_out}"
        );
    }
}
