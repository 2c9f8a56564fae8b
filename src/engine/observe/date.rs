//! Converts between Unix time in milliseconds and RFC 3339 timestamps.
//!
//! This module uses jiff's civil times, because the range of `jiff::Timestamp` ends before
//! 9999-12-31. Certificates that never expire carry that date.

use jiff::SignedDuration;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;

const UNIX_EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Formats a time in UTC, such as `2026-12-31T23:59:59.250Z`. A time after the year 9999 is shown
/// as the end of that year.
pub fn format(unix_ms: u64) -> String {
    format!("{:.3}Z", UNIX_EPOCH.saturating_add(std::time::Duration::from_millis(unix_ms)))
}

/// Parses a timestamp with a zone offset into Unix time in milliseconds. Returns `None` if it is
/// invalid or before 1970.
pub fn parse(text: &str) -> Option<u64> {
    let pieces = Pieces::parse(text).ok()?;
    let local_time = pieces.date().to_datetime(pieces.time()?);
    let offset = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    (local_time.duration_since(UNIX_EPOCH) - offset).as_millis().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_round_trip() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_798_761_599_250, "2026-12-31T23:59:59.250Z"),
            (253_402_300_799_000, "9999-12-31T23:59:59.000Z"),
        ] {
            assert_eq!((format(ms), parse(text)), (text.into(), Some(ms)));
        }
        assert_eq!(format(u64::MAX), "9999-12-31T23:59:59.999Z");
        assert_eq!(parse("2000-02-29T01:30:00+01:30"), Some(951_782_400_000));
        for text in [
            "",
            "2000-02-29",
            "2000-13-01T00:00:00Z",
            "2000-02-29T00:00:00",
            "0001-01-01T00:00:00Z",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
