//! Regular expressions for listings: matched in linear time, bounded in number, length and memory.

use crdt::Key;
use regex::{RegexSet, RegexSetBuilder};
use regex_syntax::ast::{self, Ast, ClassSetBinaryOp, ClassSetItem, Flag, Visitor};
use thiserror::Error;

use crate::limits::{MAX_PATTERN_BYTES, MAX_PATTERN_FOLDS, MAX_PATTERN_MEMORY, MAX_PATTERNS};

/// A set of regular expressions, any of which may match anywhere in a key; anchor them with `^` and `$`. Uses `regex` crate
/// syntax, which has no look-around or backreferences and matches in linear time.
///
/// ```
/// # mod kvdb { pub use {crdt::Key, kvdb_proto::*}; }
/// let patterns = kvdb::Patterns::new(["^/rack/[0-9]+$", "host"])?;
/// assert!(patterns.match_key(&kvdb::Key::parse("/rack/7").unwrap()));
/// # Ok::<(), kvdb::PatternError>(())
/// ```
#[derive(Debug, Clone)]
pub struct Patterns(RegexSet);

/// Why regular expressions were refused.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum PatternError {
    /// The pattern list is empty.
    #[error("no regular expression was given")]
    None,
    /// There are too many patterns.
    #[error("{count} regular expressions were given, the limit is {limit}")]
    TooMany {
        /// The number given.
        count: usize,
        /// The limit.
        limit: usize,
    },
    /// A pattern is too long.
    #[error("a regular expression has {bytes} bytes, the limit is {limit}")]
    TooLong {
        /// Its length.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// The compiled patterns exceed the memory limit.
    #[error(
        "the compiled regular expressions exceed the memory limit of {limit} bytes; simplify them"
    )]
    TooLarge {
        /// The limit.
        limit: usize,
    },
    /// A pattern has invalid syntax.
    #[error("not a regular expression: {cause}")]
    Invalid {
        /// What is wrong, and where.
        cause: String,
    },
    /// The patterns would take too long to compile.
    #[error(
        "case-insensitive regular expressions may have at most {limit} large character classes; use fewer, or omit (?i)"
    )]
    TooCostly {
        /// The limit.
        limit: usize,
    },
}

impl Patterns {
    /// Compiles 1 to [`MAX_PATTERNS`] expressions of up to [`MAX_PATTERN_BYTES`] each.
    ///
    /// # Errors
    /// See [`PatternError`].
    pub fn new<T: AsRef<str>>(patterns: impl IntoIterator<Item = T>) -> Result<Self, PatternError> {
        let patterns: Vec<T> = patterns.into_iter().take(MAX_PATTERNS + 1).collect();
        if patterns.is_empty() {
            return Err(PatternError::None);
        }
        if patterns.len() > MAX_PATTERNS {
            return Err(PatternError::TooMany {
                count: patterns.len(),
                limit: MAX_PATTERNS,
            });
        }
        if let Some(bytes) = patterns
            .iter()
            .map(|pattern| pattern.as_ref().len())
            .find(|bytes| *bytes > MAX_PATTERN_BYTES)
        {
            return Err(PatternError::TooLong {
                bytes,
                limit: MAX_PATTERN_BYTES,
            });
        }
        let folds = patterns
            .iter()
            .map(|pattern| Folds::count(pattern.as_ref()));
        if folds.sum::<usize>() > MAX_PATTERN_FOLDS {
            let limit = MAX_PATTERN_FOLDS;
            return Err(PatternError::TooCostly { limit });
        }
        let mut builder = RegexSetBuilder::new(&patterns);
        builder
            .size_limit(MAX_PATTERN_MEMORY)
            .dfa_size_limit(MAX_PATTERN_MEMORY);
        builder.build().map(Self).map_err(|error| match error {
            regex::Error::CompiledTooBig(limit) => PatternError::TooLarge { limit },
            // The `regex` crate's message spans several lines, to point at the error. Join them into one.
            error => {
                let cause: Vec<String> = error
                    .to_string()
                    .lines()
                    .map(|line| line.trim().to_owned())
                    .collect();
                PatternError::Invalid {
                    cause: cause.join(" "),
                }
            }
        })
    }

    /// The expressions as they were given.
    pub fn as_strings(&self) -> &[String] {
        self.0.patterns()
    }

    /// Whether any of them matches the key.
    pub fn match_key(&self, key: &Key) -> bool {
        self.0.is_match(key.as_str())
    }
}

/// Counts how often compiling a pattern case-folds a large class, which visits every character of the class. The size limit does
/// not bound this, because it applies afterwards.
#[derive(Default)]
struct Folds {
    count: usize,
    ignores_case: bool,
    /// The current bracket expression has a large item, so each enclosing level is folded again.
    large: bool,
}

impl Folds {
    fn count(pattern: &str) -> usize {
        // The compiler reports syntax errors.
        let ast = ast::parse::Parser::new().parse(pattern);
        ast.map_or(0, |ast| ast::visit(&ast, Self::default()).unwrap_or(0))
    }
}

impl Visitor for Folds {
    type Output = usize;
    type Err = ();

    fn finish(self) -> Result<usize, ()> {
        Ok(if self.ignores_case { self.count } else { 0 })
    }

    fn visit_post(&mut self, ast: &Ast) -> Result<(), ()> {
        let flags = match ast {
            Ast::Flags(set) => Some(&set.flags),
            Ast::Group(group) => group.flags(),
            _ => None,
        };
        self.ignores_case |=
            flags.and_then(|it| it.flag_state(Flag::CaseInsensitive)) == Some(true);
        let large = std::mem::take(&mut self.large) || matches!(ast, Ast::ClassUnicode(_));
        self.count += usize::from(large);
        Ok(())
    }

    fn visit_class_set_item_post(&mut self, item: &ClassSetItem) -> Result<(), ()> {
        let (folded, large) = match item {
            ClassSetItem::Unicode(_) => (true, true),
            ClassSetItem::Bracketed(class) => (self.large, class.negated),
            ClassSetItem::Perl(_) => (false, true),
            ClassSetItem::Ascii(class) => (false, class.negated),
            ClassSetItem::Range(range) => {
                let width = u32::from(range.end.c).abs_diff(range.start.c.into());
                (false, width > 256)
            }
            _ => (false, false),
        };
        self.count += usize::from(folded);
        self.large |= large;
        Ok(())
    }

    fn visit_class_set_binary_op_post(&mut self, _: &ClassSetBinaryOp) -> Result<(), ()> {
        self.count += 2 * usize::from(self.large);
        Ok(())
    }
}

impl PartialEq for Patterns {
    fn eq(&self, other: &Self) -> bool {
        self.0.patterns() == other.0.patterns()
    }
}

impl Eq for Patterns {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_length_and_memory_are_bounded() {
        let of = |count: usize| Patterns::new(vec!["a"; count]);
        assert_eq!(of(0).unwrap_err(), PatternError::None);
        assert!(of(MAX_PATTERNS).is_ok());
        assert_eq!(
            of(MAX_PATTERNS + 1).unwrap_err(),
            PatternError::TooMany {
                count: 17,
                limit: 16
            }
        );
        let long = "a".repeat(MAX_PATTERN_BYTES);
        assert!(Patterns::new([&long]).is_ok());
        assert_eq!(
            Patterns::new([long + "a"]).unwrap_err(),
            PatternError::TooLong {
                bytes: 1_025,
                limit: 1_024
            }
        );
        let large = Patterns::new(["(\\p{L}{100}){100}"]).unwrap_err();
        assert_eq!(
            large,
            PatternError::TooLarge {
                limit: MAX_PATTERN_MEMORY
            }
        );
        for bad in ["(", "[z-a]", "(?=a)", "\\1", "*"] {
            let error = Patterns::new([bad]).unwrap_err();
            assert!(
                matches!(error, PatternError::Invalid { .. }) && !error.to_string().contains('\n'),
                "{bad}: {error}"
            );
        }
    }

    #[test]
    fn case_folding_of_large_classes_is_limited() {
        let many = |class: &str| class.repeat(MAX_PATTERN_FOLDS + 1);
        let nested = format!(r"{}\S{}", many("["), many("a]"));
        let classes = [r"\p{Any}", r"[\s\S]", r"[a-\x{10FFFF}]", "[[^a]b]"].map(many);
        for costly in classes.iter().chain([&nested]) {
            let error = Patterns::new([format!("(?i:{costly})")]).unwrap_err();
            assert!(matches!(error, PatternError::TooCostly { .. }), "{costly}");
        }
        Patterns::new([
            many(r"\p{Any}"),
            many("(?i)[a-f][^/]"),
            r"(?i)[\w-]+".into(),
        ])
        .unwrap();
    }

    #[test]
    fn a_pattern_that_is_hard_for_others_takes_linear_time() {
        let patterns = Patterns::new(["^(/a*)*$", "(a+)+b$"]).unwrap();
        let key = Key::parse(&"a".repeat(1_000)).unwrap();
        assert!(patterns.match_key(&key));
        assert!(!patterns.match_key(&Key::parse(&format!("{}c", "a".repeat(1_000))).unwrap()));
    }
}
