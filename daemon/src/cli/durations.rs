//! Parses the durations and times in flags.

use std::time::{Duration, SystemTime};

use kvdb_client::Since;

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

/// Parses a time in the past: a duration, or an RFC 3339 time.
pub(super) fn since(text: &str) -> Result<Since, String> {
    if !text.contains([':', '-']) {
        return duration(text).map(Since::Ago);
    }
    let expected = "expected a duration such as 10m, or a time with its zone, such as 2027-01-04T09:30:00Z or 2027-01-04T10:30:00+01:00";
    rfc3339(text)
        .map(Since::Time)
        .ok_or_else(|| expected.to_owned())
}

/// humantime reads only UTC.
fn rfc3339(text: &str) -> Option<SystemTime> {
    let text = text.to_ascii_uppercase().replacen(' ', "T", 1);
    if text.ends_with('Z') {
        return humantime::parse_rfc3339(&text).ok();
    }
    let (local, zone) = text.split_at_checked(text.len().checked_sub("+00:00".len())?)?;
    let (sign, zone) = zone.split_at_checked(1)?;
    let offset = humantime::parse_rfc3339(&format!("1970-01-01T{zone}:00Z")).ok()?;
    let offset = offset.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    let local = humantime::parse_rfc3339(&format!("{local}Z")).ok()?;
    match sign {
        "+" => local.checked_sub(offset),
        "-" => local.checked_add(offset),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_is_a_duration_or_a_time_with_a_zone() {
        assert_eq!(since("10m"), Ok(Since::Ago(Duration::from_secs(600))));
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(86_400_250);
        for text in [
            "1970-01-02T00:00:00.250Z",
            "1970-01-02 01:30:00.25+01:30",
            "1970-01-01t19:00:00.25-05:00",
        ] {
            assert_eq!(since(text), Ok(Since::Time(time)), "{text}");
        }
        for text in [
            "",
            "10",
            "-5m",
            "09:30",
            "2027-01-04",
            "2027-01-04T09:30:00",
            "2027-01-04T09:30:00+25:00",
            "é:éé",
        ] {
            assert!(since(text).is_err(), "{text}");
        }
    }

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
