//! The names of members and subscribers. Each node publishes its own name, so duplicates can occur, and are qualified when they are read.

use std::collections::BTreeMap;
use std::str::FromStr;

use thiserror::Error;

use super::MAX_MEMBER_NAME_BYTES;
use crate::PeerId;

/// Trailing characters of the peer id in a qualified name.
const SUFFIX_CHARS: usize = 6;

/// Lower-case Latin letters with their usual spelling in ASCII. U+0308 is the diaeresis of a decomposed umlaut.
const SPELLINGS: &[(&str, &str)] = &[
    ("äæ", "ae"),
    ("öøœ", "oe"),
    ("ü", "ue"),
    ("ß", "ss"),
    ("àáâãåāăą", "a"),
    ("çćč", "c"),
    ("ďđð", "d"),
    ("èéêëēėęě\u{308}", "e"),
    ("ğ", "g"),
    ("ìíîïīı", "i"),
    ("ľł", "l"),
    ("ñńň", "n"),
    ("òóôõōő", "o"),
    ("ř", "r"),
    ("śşšș", "s"),
    ("ţťț", "t"),
    ("ùúûūůű", "u"),
    ("ýÿ", "y"),
    ("źżž", "z"),
];

/// A name that is safe in URLs, shells and terminals, and cannot be mistaken for a peer id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberName(String);

/// Why a text is not a name, or does not identify a member.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum NameError {
    /// The text is not a valid name.
    #[error(
        "expected 1 to {MAX_MEMBER_NAME_BYTES} of A-Z a-z 0-9 . _ -, starting with a letter or digit, and not a peer id"
    )]
    Invalid,
    /// No member has the name.
    #[error("no member has this name")]
    Unknown,
    /// Several members have the name; these are their qualified names.
    #[error("several members have this name: {}", .0.join(", "))]
    Ambiguous(Vec<String>),
}

impl MemberName {
    /// The first label of a host name, shortened if necessary; `None` if that is not a valid name.
    pub fn of_host(host: &str) -> Option<Self> {
        let label = host.trim().split('.').next()?;
        label
            .get(..MAX_MEMBER_NAME_BYTES)
            .unwrap_or(label)
            .parse()
            .ok()
    }

    /// As [`str::parse`], for a name that a user has chosen.
    ///
    /// # Errors
    /// A message with the rules, and with a similar valid name if there is one.
    #[doc(hidden, alias = "internal")]
    pub fn parse_with_advice(text: &str) -> Result<Self, String> {
        text.parse().map_err(|error| {
            let advice = Self::similar_to(text).map(|it| format!("; try {:?}", it.0));
            format!("not a valid name ({error}){}", advice.unwrap_or_default())
        })
    }

    /// `None` if the text has a letter without a known spelling in ASCII.
    fn similar_to(text: &str) -> Option<Self> {
        let mut name = String::new();
        for c in text.chars() {
            let is_spelled =
                |(letters, _): &&(&str, &str)| c.to_lowercase().any(|it| letters.contains(it));
            match SPELLINGS.iter().find(is_spelled) {
                Some((_, ascii)) => {
                    let (first, rest) = ascii.split_at(usize::from(c.is_uppercase()));
                    name.extend([&first.to_uppercase(), rest]);
                }
                None if c.is_ascii_alphanumeric() || "._-".contains(c) => name.push(c),
                None if c.is_alphanumeric() => return None,
                None if c.is_whitespace() && !name.ends_with('-') => name.push('-'),
                None => {}
            }
        }
        let name = name.trim_matches(['.', '_', '-']);
        name.get(..MAX_MEMBER_NAME_BYTES)
            .unwrap_or(name)
            .parse()
            .ok()
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    fn qualified(&self, peer: &PeerId) -> String {
        let id = peer.to_string();
        let (_, suffix) = id.split_at(id.len().saturating_sub(SUFFIX_CHARS));
        format!("{}~{suffix}", self.0)
    }
}

impl FromStr for MemberName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let valid = text.len() <= MAX_MEMBER_NAME_BYTES
            && text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(allowed)
            && text.parse::<PeerId>().is_err();
        valid
            .then(|| Self(text.to_owned()))
            .ok_or(NameError::Invalid)
    }
}

/// The names of the current members. A member that has not published one has none.
#[derive(Debug, Clone, Default)]
pub struct MemberNames(BTreeMap<PeerId, MemberName>);

impl MemberNames {
    #[doc(hidden, alias = "internal")]
    pub fn new(names: BTreeMap<PeerId, MemberName>) -> Self {
        Self(names)
    }

    /// A member's name, qualified as `name~<end of peer id>` if another member shares it.
    pub fn get(&self, peer: &PeerId) -> Option<String> {
        let name = self.0.get(peer)?;
        let shared = self.0.iter().any(|(id, other)| other == name && id != peer);
        Some(if shared {
            name.qualified(peer)
        } else {
            name.0.clone()
        })
    }

    /// Every name, as [`Self::get`] gives it.
    #[doc(hidden, alias = "internal")]
    pub fn distinct(&self) -> BTreeMap<PeerId, String> {
        let peers = self.0.keys();
        peers
            .filter_map(|peer| Some((*peer, self.get(peer)?)))
            .collect()
    }

    /// Replaces the members' peer ids in a message with their names.
    #[doc(hidden, alias = "internal")]
    pub fn substitute(&self, mut message: String) -> String {
        for peer in self.0.keys() {
            let id = peer.to_string();
            if message.contains(&id)
                && let Some(name) = self.get(peer)
            {
                message = message.replace(&id, &name);
            }
        }
        message
    }

    /// The member with this plain or qualified name.
    ///
    /// # Errors
    /// Unless exactly one member matches.
    pub fn resolve(&self, text: &str) -> Result<PeerId, NameError> {
        let matches: Vec<_> = self
            .0
            .iter()
            .filter(|(peer, name)| name.0 == text || name.qualified(peer) == text)
            .collect();
        match matches[..] {
            [] => Err(NameError::Unknown),
            [(peer, _)] => Ok(*peer),
            _ => Err(NameError::Ambiguous(
                matches
                    .iter()
                    .map(|(peer, name)| name.qualified(peer))
                    .collect(),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(number: u8) -> PeerId {
        let signer = crdt::Ed25519Signer::from_seed([number; 32]);
        crate::identity::peer_of(&crdt::Signer::public_key(&signer)).unwrap()
    }

    #[test]
    fn names_are_validated_and_derived_from_hosts() {
        let long = "x".repeat(MAX_MEMBER_NAME_BYTES + 1);
        for text in [
            "",
            "-a",
            "a b",
            "a~b",
            "a/b",
            "a\x1b",
            "é",
            &long,
            &member(1).to_string(),
        ] {
            assert_eq!(text.parse::<MemberName>(), Err(NameError::Invalid));
        }
        assert_eq!(MemberName::of_host("db-1.example.org\n").unwrap().0, "db-1");
        assert_eq!(MemberName::of_host(&long).unwrap().0, long[1..]);
    }

    #[test]
    fn error_suggests_a_similar_name_if_there_is_one() {
        for (text, similar) in [
            ("Büro", Some("Buero")),
            ("Bu\u{308}ro", Some("Buero")),
            ("Übersee", Some("Uebersee")),
            (" Zoé's  laptop ", Some("Zoes-laptop")),
            ("事务所1", None),
            ("--", None),
        ] {
            let message = MemberName::parse_with_advice(text).unwrap_err();
            let found = message
                .split_once("; try ")
                .map(|(_, it)| it.trim_matches('"'));
            assert_eq!(found, similar, "{text}");
        }
    }

    #[test]
    fn shared_name_resolves_only_when_qualified() {
        let named =
            [(1, "a"), (2, "a"), (3, "b")].map(|(n, name)| (member(n), name.parse().unwrap()));
        let all = MemberNames(named.into());
        for peer in [1, 2, 3].map(member) {
            assert_eq!(all.resolve(&all.get(&peer).unwrap()), Ok(peer));
        }
        assert_eq!(all.get(&member(3)).unwrap(), "b");
        assert!(matches!(all.resolve("a"), Err(NameError::Ambiguous(both)) if both.len() == 2));
        assert_eq!(all.resolve("c"), Err(NameError::Unknown));
    }
}
