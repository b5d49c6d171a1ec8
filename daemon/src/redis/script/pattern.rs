//! Measures the backtracking of a Lua 5.1 pattern.
//!
//! Lua's matcher can take exponential time and unbounded stack, and nothing interrupts it. It therefore runs only after this one
//! has made the same search within the script's limits. The results always come from Lua.

/// Nested quantifiers and captures.
const MAX_DEPTH: usize = 200;
const STEPS_PER_CHARGE: usize = 4_096;

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString)]
pub(in crate::redis) enum Mode {
    Plain,
    /// Plain unless the pattern has a special character.
    Find,
    Match,
    /// `^` is an ordinary character.
    Unanchored,
}

enum Stop {
    /// Lua raises an error at the same point.
    Malformed,
    Limit,
}

#[derive(Clone, Copy, PartialEq)]
enum Capture {
    Open(usize),
    Closed(usize, usize),
    Position,
}

struct Search<'a> {
    text: &'a [u8],
    captures: Vec<Capture>,
    steps: usize,
    charge: &'a mut dyn FnMut(usize) -> bool,
}

/// The arguments of one of Lua's pattern functions.
#[derive(Clone, Copy)]
pub(in crate::redis) struct PatternCall<'a> {
    pub(in crate::redis) text: &'a [u8],
    pub(in crate::redis) pattern: &'a [u8],
    pub(in crate::redis) start: usize,
    /// The most matches to look for.
    pub(in crate::redis) limit: usize,
    pub(in crate::redis) mode: Mode,
}

/// Counts a call's matches. `None` if `charge` refuses, or the pattern nests too deeply.
pub(in crate::redis) fn rehearse(
    call: PatternCall<'_>,
    charge: &mut dyn FnMut(usize) -> bool,
) -> Option<usize> {
    let PatternCall {
        text,
        pattern: whole,
        start: mut at,
        limit,
        mode,
    } = call;
    let pattern = whole.split(|it| *it == 0).next()?;
    let is_plain = mode == Mode::Plain
        || (mode == Mode::Find && !pattern.iter().any(|it| b"^$*+?.([%-".contains(it)));
    let anchored = pattern
        .strip_prefix(b"^")
        .filter(|_| !is_plain && mode != Mode::Unanchored);
    let mut search = Search {
        text,
        captures: Vec::new(),
        steps: whole.len(),
        charge,
    };
    let mut matches = 0;
    while at <= text.len() && matches < limit {
        search.captures.clear();
        let end = if is_plain {
            search.literal(at, whole)
        } else {
            search.matches(at, anchored.unwrap_or(pattern), 0)
        };
        let end = match end {
            Ok(end) => end,
            Err(Stop::Malformed) => break,
            Err(Stop::Limit) => return None,
        };
        matches += usize::from(end.is_some());
        at = end.unwrap_or(0).max(at + 1);
        if anchored.is_some() {
            break;
        }
    }
    (search.charge)(search.steps).then_some(matches)
}

impl Search<'_> {
    fn spend(&mut self, steps: usize) -> Result<(), Stop> {
        self.steps += steps;
        let allowed =
            self.steps < STEPS_PER_CHARGE || (self.charge)(std::mem::take(&mut self.steps));
        allowed.then_some(()).ok_or(Stop::Limit)
    }

    fn literal(&mut self, at: usize, wanted: &[u8]) -> Result<Option<usize>, Stop> {
        let same = self
            .text
            .iter()
            .skip(at)
            .zip(wanted)
            .take_while(|(a, b)| a == b)
            .count();
        self.spend(same + 1)?;
        Ok((same == wanted.len()).then_some(at + same))
    }

    fn accepts(&mut self, at: usize, class: &[u8]) -> Result<bool, Stop> {
        self.spend(class.len())?;
        Ok(self.text.get(at).is_some_and(|it| contains(class, *it)))
    }

    /// The end of a match. Only a success leaves the captures meaningful.
    fn matches(
        &mut self,
        mut at: usize,
        mut pattern: &[u8],
        mut depth: usize,
    ) -> Result<Option<usize>, Stop> {
        while depth <= MAX_DEPTH {
            self.spend(1)?;
            let mut end = Some(at);
            depth += usize::from(matches!(pattern, [b'(' | b')', ..]));
            pattern = match pattern {
                [] => return Ok(end),
                [b'$'] => return Ok(end.filter(|_| at == self.text.len())),
                [b'(', b')', rest @ ..] => {
                    self.captures.push(Capture::Position);
                    rest
                }
                [b'(', rest @ ..] => {
                    self.captures.push(Capture::Open(at));
                    rest
                }
                [b')', rest @ ..] => {
                    let last = self
                        .captures
                        .iter_mut()
                        .rfind(|capture| matches!(capture, Capture::Open(_)))
                        .ok_or(Stop::Malformed)?;
                    if let Capture::Open(start) = *last {
                        *last = Capture::Closed(start, at);
                    }
                    rest
                }
                [b'%', b'b', open, close, rest @ ..] => {
                    end = self.balanced(at, *open, *close)?;
                    rest
                }
                [b'%', b'f', set @ ..] if set.starts_with(b"[") => {
                    let (class, rest) = split_class(set).ok_or(Stop::Malformed)?;
                    self.spend(class.len())?;
                    let has = |at| contains(class, self.text.get(at).copied().unwrap_or(0));
                    end = end.filter(|_| !has(at.wrapping_sub(1)) && has(at));
                    rest
                }
                [b'%', b'b' | b'f' | b'0', ..] => return Err(Stop::Malformed),
                [b'%', digit @ b'1'..=b'9', rest @ ..] => {
                    end = match self.captures.get(usize::from(digit - b'1')) {
                        Some(&Capture::Closed(from, to)) => {
                            self.literal(at, self.text.get(from..to).unwrap_or_default())?
                        }
                        Some(Capture::Position) => None,
                        _ => return Err(Stop::Malformed),
                    };
                    rest
                }
                _ => match split_class(pattern).ok_or(Stop::Malformed)? {
                    (class, [kind @ (b'?' | b'*' | b'+' | b'-'), rest @ ..]) => {
                        return self.repeat(at, class, *kind, rest, depth + 1);
                    }
                    (class, rest) => {
                        end = self.accepts(at, class)?.then_some(at + 1);
                        rest
                    }
                },
            };
            let Some(end) = end else { return Ok(None) };
            at = end;
        }
        Err(Stop::Limit)
    }

    fn repeat(
        &mut self,
        start: usize,
        class: &[u8],
        kind: u8,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, Stop> {
        self.spend(class.len())?;
        let mut at = start;
        let captures = self.captures.clone();
        while kind != b'-' && (kind != b'?' || at == start) && self.accepts(at, class)? {
            at += 1;
        }
        while kind != b'+' || at > start {
            if let Some(end) = self.matches(at, rest, depth)? {
                return Ok(Some(end));
            }
            self.captures.clone_from(&captures);
            match kind {
                b'-' if self.accepts(at, class)? => at += 1,
                b'?' | b'*' | b'+' if at > start => at -= 1,
                _ => break,
            }
        }
        Ok(None)
    }

    fn balanced(&mut self, start: usize, open: u8, close: u8) -> Result<Option<usize>, Stop> {
        let mut level = usize::from(self.text.get(start) == Some(&open));
        let mut at = start + 1;
        while let Some(byte) = self.text.get(at).filter(|_| level > 0) {
            self.spend(1)?;
            at += 1;
            level = if *byte == close {
                level - 1
            } else {
                level + usize::from(*byte == open)
            };
            if level == 0 {
                return Ok(Some(at));
            }
        }
        Ok(None)
    }
}

/// Splits off what matches one byte.
fn split_class(pattern: &[u8]) -> Option<(&[u8], &[u8])> {
    let width = |at: usize| Some(1 + usize::from(*pattern.get(at)? == b'%'));
    if !pattern.starts_with(b"[") {
        return pattern.split_at_checked(width(0)?);
    }
    let mut at = 1 + usize::from(pattern.starts_with(b"[^"));
    loop {
        at += width(at)?;
        if pattern.get(at) == Some(&b']') {
            return pattern.split_at_checked(at + 1);
        }
    }
}

fn contains(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => in_named_class(*name, byte),
        [b'[', b'^', set @ ..] => !in_set(set, byte),
        [b'[', set @ ..] => in_set(set, byte),
        _ => class == [byte],
    }
}

/// `set` includes the closing bracket.
fn in_set(mut set: &[u8], byte: u8) -> bool {
    loop {
        let found;
        (found, set) = match set {
            [] | [_] => return false,
            [b'%', name, rest @ ..] => (in_named_class(*name, byte), rest),
            [low, b'-', high, rest @ ..] if !rest.is_empty() => {
                ((*low..=*high).contains(&byte), rest)
            }
            [one, rest @ ..] => (*one == byte, rest),
        };
        if found {
            return true;
        }
    }
}

fn in_named_class(name: u8, byte: u8) -> bool {
    let found = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    found == name.is_ascii_lowercase()
}
