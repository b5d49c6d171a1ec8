//! The file `shards`: one line per store and per database.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crdt::DatabaseName;

use super::catalog::StoreId;

const HEAD: &str = "kvdb-shards 1";

/// The store that last held a database name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    pub store: StoreId,
    /// The generation of a live database, or the next one of a name that was dropped.
    pub generation: u64,
    pub live: bool,
}

/// The contents of the file `shards`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ShardIndex {
    /// The stores, each with its data directory as it was configured.
    pub stores: Vec<(StoreId, PathBuf)>,
    pub places: BTreeMap<DatabaseName, Place>,
}

impl ShardIndex {
    /// The database names that this store was the last to hold.
    pub fn of(&self, store: StoreId) -> impl Iterator<Item = (&DatabaseName, &Place)> {
        self.places
            .iter()
            .filter(move |(_, place)| place.store == store)
    }

    pub fn encode(&self) -> String {
        let stores = self
            .stores
            .iter()
            .map(|(id, directory)| format!("store {} {}\n", id, escape(directory)));
        let places = self.places.iter().map(|(name, place)| line(name, place));
        std::iter::once(format!("{HEAD}\n"))
            .chain(stores)
            .chain(places)
            .collect()
    }

    /// Decodes the file. An unterminated last line is an interrupted append, and is ignored. Any other invalid line is corruption.
    pub fn decode(text: &str) -> Result<Self, String> {
        let whole = text
            .rfind('\n')
            .map_or("", |end| text.get(..end).unwrap_or_default());
        let mut lines = whole.split('\n').enumerate();
        if lines.next().map(|(_, head)| head) != Some(HEAD) {
            return Err(format!("its first line is not {HEAD:?}"));
        }
        let mut known = Self::default();
        for (number, line) in lines {
            known
                .read(line)
                .ok_or_else(|| format!("line {} is invalid", number + 1))?;
        }
        Ok(known)
    }

    fn read(&mut self, line: &str) -> Option<()> {
        let (word, rest) = line.split_once(' ')?;
        let (id, rest) = rest.split_once(' ')?;
        let store = StoreId::parse(id)?;
        if word == "store" {
            self.stores.push((store, unescape(rest)?));
            return Some(());
        }
        let is_live = match word {
            "live" => true,
            "next" => false,
            _ => return None,
        };
        let (generation, name) = rest.split_once(' ')?;
        let place = Place {
            store,
            generation: generation.parse().ok()?,
            live: is_live,
        };
        self.places.insert(DatabaseName::parse(name).ok()?, place);
        Some(())
    }
}

pub fn line(name: &DatabaseName, place: &Place) -> String {
    let word = if place.live { "live" } else { "next" };
    format!("{word} {} {} {name}\n", place.store, place.generation)
}

/// Escapes a path so that it fits on one line. Bytes that are not UTF-8 are lost, so such a directory is later mistaken for a new one.
pub fn escape(path: &Path) -> String {
    path.to_string_lossy()
        .replace('\\', "\\\\")
        .replace('\n', "\\n")
}

/// Reads what [`escape`] wrote.
pub fn unescape(text: &str) -> Option<PathBuf> {
    let mut path = String::new();
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        path.push(match letter {
            '\\' => match letters.next()? {
                'n' => '\n',
                '\\' => '\\',
                _ => return None,
            },
            other => other,
        });
    }
    Some(path.into())
}

/// Fuzzing entry point: asserts that the text is either rejected or survives a round trip. Returns whether it decoded.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(text: &str) -> bool {
    ShardIndex::decode(text).is_ok_and(|known| {
        assert_eq!(ShardIndex::decode(&known.encode()).as_ref(), Ok(&known));
        true
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> ShardIndex {
        let first = StoreId([1; 16]);
        let second = StoreId([0xfe; 16]);
        let place = |store, generation, live| Place {
            store,
            generation,
            live,
        };
        let name = |text: &str| DatabaseName::parse(text).unwrap();
        ShardIndex {
            stores: vec![(first, "/a".into()), (second, "/odd \\ path\n".into())],
            places: BTreeMap::from([
                (name("one"), place(first, 0, true)),
                (name("two"), place(second, 3, false)),
            ]),
        }
    }

    #[test]
    fn golden_bytes_and_what_a_crash_may_leave() {
        let text = known().encode();
        let golden = "kvdb-shards 1\nstore 01010101010101010101010101010101 /a\n\
                      store fefefefefefefefefefefefefefefefe /odd \\\\ path\\n\n\
                      live 01010101010101010101010101010101 0 one\nnext fefefefefefefefefefefefefefefefe 3 two\n";
        assert_eq!(text, golden);
        assert_eq!(ShardIndex::decode(&text), Ok(known()));
        // Every cut within the last line is the file without it.
        let last = text.trim_end().rfind('\n').unwrap() + 1;
        for end in last..text.len() {
            assert_eq!(ShardIndex::decode(&text[..end]).unwrap().places.len(), 1);
        }
        let error = ShardIndex::decode(&text.replace("live", "life")).unwrap_err();
        assert_eq!(error, "line 4 is invalid");
        assert!(ShardIndex::decode("").is_err() && ShardIndex::decode("kvdb-shards 2\n").is_err());
    }

    #[test]
    fn notes_from_fuzzing_are_refused_or_say_the_same_again() {
        assert!(crate::corpus::texts(read_any) > 0, "not one");
    }
}
