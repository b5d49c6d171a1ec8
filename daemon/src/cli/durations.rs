//! Parses the durations in flags.

use std::time::Duration;

use crate::limits::MAX_WAIT_MS;

/// Parses a duration such as `90s` or `1h30m`. The API counts whole milliseconds.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    // humantime reads `5M` as five months.
    if text.contains('M') {
        return Err("M is ambiguous; write m for minutes, or months".to_owned());
    }
    let time = humantime::parse_duration(text)
        .map_err(|error| format!("{error}; expected a duration such as 250ms, 90s or 1h30m"))?;
    if time.subsec_nanos() % 1_000_000 != 0 {
        return Err("expected a whole number of milliseconds".to_owned());
    }
    u64::try_from(time.as_millis())
        .map(Duration::from_millis)
        .map_err(|_| "the duration is too long".to_owned())
}

/// Parses a duration that a server must wait within one request.
pub(super) fn request_timeout(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    let limit = Duration::from_millis(MAX_WAIT_MS);
    if time > limit {
        return Err(format!("expected at most {limit:?}"));
    }
    Ok(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_take_single_and_combined_units() {
        for (text, ms) in [
            ("0s", 0),
            ("1000ms", 1_000),
            ("007s", 7_000),
            ("15m", 900_000),
            ("12h", 43_200_000),
            ("7d", 604_800_000),
            ("1h30m", 5_400_000),
            ("1.5s", 1_500),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "5", "-5s", "5M", "10us", "18446744073709551615s"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
