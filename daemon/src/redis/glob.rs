//! Redis glob patterns: `*`, `?`, `[a-c]`, `[^a]` and `\` escapes, on bytes.

/// The bytes that every match starts with.
pub(super) fn literal_prefix(mut pattern: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    loop {
        match pattern {
            [] | [b'*' | b'?' | b'[', ..] => return prefix,
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                prefix.push(*byte);
                pattern = rest;
            }
        }
    }
}

/// Whether the pattern can match a text that starts with `start`.
pub(super) fn can_start_with(mut pattern: &[u8], start: &[u8]) -> bool {
    for byte in start {
        match match_one(pattern, *byte) {
            _ if pattern.starts_with(b"*") => return true,
            Some(rest) => pattern = rest,
            None => return false,
        }
    }
    true
}

/// Backtracks only to the latest star, so the time is at most the product of the lengths.
pub(super) fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    let mut star = None;
    while let [byte, following @ ..] = text {
        if let [b'*', rest @ ..] = pattern {
            pattern = rest;
            star = Some((rest, following));
        } else if let Some(rest) = match_one(pattern, *byte) {
            pattern = rest;
            text = following;
        } else if let Some((rest, resumed)) = star {
            pattern = rest;
            text = resumed;
            star = resumed.get(1..).map(|later| (rest, later));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// The rest of the pattern, if its first element matches.
fn match_one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (negated, mut class) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (true, class),
        [b'[', class @ ..] => (false, class),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
            return (*literal == byte).then_some(rest);
        }
    };
    let mut found = false;
    loop {
        let (low, high, rest) = match class {
            // An unclosed class ends with the pattern.
            [b']', rest @ ..] | rest @ [] => return (found != negated).then_some(rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [one, b'-', other, rest @ ..] => (one.min(other), one.max(other), rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        found |= (*low..=*high).contains(&byte);
        class = rest;
    }
}
