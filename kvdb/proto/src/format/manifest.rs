//! Backup manifests: one text file per backup, with a checksum on its last line.

use std::path::PathBuf;

use hex::FromHex;
use sha2::{Digest as _, Sha256};

use crate::format::catalog::StoreId;
use crate::format::shard_index::{escape, unescape};

/// The newest format of backups that this program reads and writes.
pub const BACKUP_FORMAT: u32 = 1;

pub const HEAD: &str = "kvdb-backup 1";

/// The SHA-256 of a file, under which a backup keeps it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hash(pub [u8; 32]);

impl Hash {
    pub fn of(bytes: &[u8]) -> Self {
        Self(Sha256::digest(bytes).into())
    }

    pub fn parse(text: &str) -> Option<Self> {
        FromHex::from_hex(text).ok().map(Self)
    }
}

impl std::fmt::Display for Hash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// A file of a store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredFile {
    pub hash: Hash,
    pub len: u64,
    /// The hash of the file's last bytes, by which the next backup recognizes the file without reading all of it.
    pub tail: Hash,
    pub name: String,
}

/// One data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredShard {
    pub store: StoreId,
    /// The store's format.
    pub format: u32,
    pub directory: PathBuf,
    pub files: Vec<StoredFile>,
}

/// One backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// When the backup was taken, in Unix milliseconds.
    pub taken: u64,
    pub peer: String,
    /// The hash and length of the file with the node's identity.
    pub identity: (Hash, u64),
    /// The hash and length of the home directory's configuration file, if it had one.
    pub config: Option<(Hash, u64)>,
    pub shards: Vec<StoredShard>,
}

impl Manifest {
    /// Whether this backup can replace `older`: it is of the same node, and has each of its stores. A node that was set up again, restored
    /// or given a new disk in place of another has other stores.
    pub fn continues(&self, older: &Self) -> bool {
        let has = |store| self.shards.iter().any(|it| it.store == store);
        self.peer == older.peer && older.shards.iter().all(|it| has(it.store))
    }

    pub fn files(&self) -> impl Iterator<Item = &StoredFile> {
        self.shards.iter().flat_map(|shard| &shard.files)
    }

    /// The hash and length of every object that the backup needs.
    pub fn objects(&self) -> impl Iterator<Item = (Hash, u64)> {
        self.files()
            .map(|file| (file.hash, file.len))
            .chain([self.identity])
            .chain(self.config)
    }

    pub fn encode(&self) -> String {
        use std::fmt::Write as _;
        let (hash, len) = self.identity;
        let mut text = format!(
            "{HEAD}\ntaken {}\npeer {}\nidentity {hash} {len}\n",
            self.taken, self.peer
        );
        // Writing to a string does not fail.
        if let Some((hash, len)) = self.config {
            let _ = writeln!(text, "config {hash} {len}");
        }
        for shard in &self.shards {
            let _ = writeln!(
                text,
                "shard {} {} {}",
                shard.store,
                shard.format,
                escape(&shard.directory)
            );
            for StoredFile {
                hash,
                len,
                tail,
                name,
            } in &shard.files
            {
                let _ = writeln!(text, "file {hash} {len} {tail} {name}");
            }
        }
        let end = Hash::of(text.as_bytes());
        text + &format!("end {end}\n")
    }

    /// `None` if the text is truncated, corrupt or in another format.
    pub fn decode(text: &str) -> Option<Self> {
        let body = text.get(..text.strip_suffix('\n')?.rfind('\n')? + 1)?;
        let end = text
            .get(body.len()..)?
            .strip_prefix("end ")?
            .strip_suffix('\n')?;
        if Hash::parse(end)? != Hash::of(body.as_bytes()) {
            return None;
        }
        // Do not use `lines`, which would strip a carriage return from the end of a name.
        let mut lines = body.split_terminator('\n');
        if lines.next()? != HEAD {
            return None;
        }
        let taken = lines.next()?.strip_prefix("taken ")?.parse().ok()?;
        let peer = lines.next()?.strip_prefix("peer ")?.to_owned();
        let (hash, len) = lines.next()?.strip_prefix("identity ")?.split_once(' ')?;
        let identity = (Hash::parse(hash)?, len.parse().ok()?);
        let mut manifest = Self {
            taken,
            peer,
            identity,
            config: None,
            shards: Vec::new(),
        };
        for line in lines {
            manifest.read(line)?;
        }
        Some(manifest)
    }

    fn read(&mut self, line: &str) -> Option<()> {
        if let Some(config) = line.strip_prefix("config ") {
            let (hash, len) = config.split_once(' ')?;
            self.config = Some((Hash::parse(hash)?, len.parse().ok()?));
            return Some(());
        }
        if let Some(shard) = line.strip_prefix("shard ") {
            let (store, rest) = shard.split_once(' ')?;
            let (format, directory) = rest.split_once(' ')?;
            self.shards.push(StoredShard {
                store: StoreId::parse(store)?,
                format: format.parse().ok()?,
                directory: unescape(directory)?,
                files: Vec::new(),
            });
            return Some(());
        }
        let mut words = line.strip_prefix("file ")?.splitn(4, ' ');
        let hash = Hash::parse(words.next()?)?;
        let len = words.next()?.parse().ok()?;
        let tail = Hash::parse(words.next()?)?;
        let name = words.next()?.to_owned();
        // Reject names that could lead outside the directory.
        let plain = !name.is_empty() && !name.starts_with('.') && !name.contains(['/', '\\']);
        self.shards
            .last_mut()
            .filter(|_| plain)?
            .files
            .push(StoredFile {
                hash,
                len,
                tail,
                name,
            });
        Some(())
    }
}

/// Fuzzing entry point: asserts that the text is either rejected or survives a round trip. Returns whether it decoded. Also tries the text
/// with a valid checksum appended.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(text: &str) -> bool {
    let hashed = format!("{text}end {}\n", Hash::of(text.as_bytes()));
    Manifest::decode(text)
        .or_else(|| Manifest::decode(&hashed))
        .is_some_and(|manifest| {
            assert_eq!(
                Manifest::decode(&manifest.encode()).as_ref(),
                Some(&manifest)
            );
            true
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifests_from_fuzzing_are_refused_or_say_the_same_again() {
        assert!(crate::corpus::texts(read_any) > 0, "not one");
    }

    #[test]
    fn backup_continues_only_those_of_its_node_whose_stores_it_has() {
        let shard = |id: &u8| StoredShard {
            store: StoreId([*id; 16]),
            format: 1,
            directory: "/data".into(),
            files: Vec::new(),
        };
        let backup = |peer: &str, stores: &[u8]| Manifest {
            taken: 0,
            peer: peer.into(),
            identity: (Hash([0; 32]), 0),
            config: None,
            shards: stores.iter().map(shard).collect(),
        };
        let older = backup("a", &[1, 2]);
        assert!(older.continues(&older));
        assert!(backup("a", &[1, 2, 3]).continues(&older));
        assert!(!backup("a", &[1]).continues(&older));
        assert!(!backup("a", &[1, 3]).continues(&older));
        assert!(!backup("b", &[1, 2]).continues(&older));
    }

    #[test]
    fn golden_bytes_and_every_change_is_noticed() {
        let file = StoredFile {
            hash: Hash([1; 32]),
            len: 7,
            tail: Hash([2; 32]),
            name: "000012.sst".into(),
        };
        let shard = StoredShard {
            store: StoreId([3; 16]),
            format: 1,
            directory: "/data".into(),
            files: vec![file],
        };
        let manifest = Manifest {
            taken: 9,
            peer: "12D3".into(),
            identity: (Hash([4; 32]), 68),
            config: None,
            shards: vec![shard],
        };
        let text = manifest.encode();
        let lines: Vec<&str> = text.lines().collect();
        let one = "01".repeat(32);
        let two = "02".repeat(32);
        let four = "04".repeat(32);
        assert_eq!(lines[..3], ["kvdb-backup 1", "taken 9", "peer 12D3"]);
        assert_eq!(lines[3], format!("identity {four} 68"));
        assert_eq!(lines[4], format!("shard {} 1 /data", "03".repeat(16)));
        assert_eq!(lines[5], format!("file {one} 7 {two} 000012.sst"));
        assert!(lines[6].starts_with("end ") && lines.len() == 7);
        assert_eq!(Manifest::decode(&text), Some(manifest.clone()));
        for at in 0..text.len() {
            assert_eq!(Manifest::decode(&text[..at]), None, "cut at {at}");
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            let changed = String::from_utf8(bytes).unwrap();
            assert!(
                Manifest::decode(&changed).is_none_or(|other| other == manifest),
                "changed at {at}"
            );
        }
        let configured = Manifest {
            config: Some((Hash([2; 32]), 5)),
            ..manifest.clone()
        };
        let text = configured.encode();
        assert_eq!(text.lines().nth(4), Some(&*format!("config {two} 5")));
        assert_eq!(Manifest::decode(&text), Some(configured));
        let mut escaping = manifest;
        for name in ["../x", "a/b", "", ".hidden"] {
            escaping.shards[0].files[0].name = name.into();
            assert_eq!(Manifest::decode(&escaping.encode()), None, "{name}");
        }
    }
}
