//! Durations in Go's syntax, for flags and settings.

use super::Nanos;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not a duration such as 10m or 500ms")]
pub struct InvalidDuration;

/// Parses a duration such as `1h30m` or `500ms`; zero is an error.
pub fn parse_duration(text: &str) -> Result<Nanos, InvalidDuration> {
    match parse_duration_or_zero(text)? {
        Nanos(0) => Err(InvalidDuration),
        duration => Ok(duration),
    }
}

/// Like `parse_duration`, but accepts zero.
pub fn parse_duration_or_zero(text: &str) -> Result<Nanos, InvalidDuration> {
    let mut rest = text;
    let mut total_nanos = 0u64;
    if text == "0" {
        return Ok(Nanos(0));
    }
    if text.is_empty() {
        return Err(InvalidDuration);
    }
    while !rest.is_empty() {
        let number_len =
            rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.').len();
        let (number, tail) = rest.split_at(number_len);
        let unit_len = tail.len() - tail.trim_start_matches(|c: char| c.is_alphabetic()).len();
        let (unit, tail) = tail.split_at(unit_len);
        let unit_nanos = match unit {
            "ns" => 1,
            "us" | "µs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000u64,
            _ => return Err(InvalidDuration),
        };
        let (integer, fraction) = number.split_once('.').unwrap_or((number, "0"));
        let integer =
            integer.parse::<u64>().ok().and_then(|integer| integer.checked_mul(unit_nanos));
        let fraction = format!("0.{fraction}").parse::<f64>().map_err(|_| InvalidDuration)?
            * unit_nanos as f64;
        total_nanos = integer
            .and_then(|integer| total_nanos.checked_add(integer)?.checked_add(fraction as u64))
            .ok_or(InvalidDuration)?;
        rest = tail;
    }
    Ok(Nanos(total_nanos))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_go_durations() {
        assert_eq!(parse_duration("1h30m"), Ok(Nanos(5_400_000_000_000)));
        assert_eq!(parse_duration("500ms"), Ok(Nanos(500_000_000)));
        assert_eq!(parse_duration("600000000000ns"), Ok(Nanos(600_000_000_000)));
        assert_eq!(parse_duration("9.9s"), Ok(Nanos(9_900_000_000)));
        assert_eq!(
            (parse_duration_or_zero("0"), parse_duration_or_zero("0s")),
            (Ok(Nanos(0)), Ok(Nanos(0)))
        );
        for invalid_text in ["0", "1.2.3s", ".s", "", "5", "m", "5x", "99999999999999h"] {
            assert!(parse_duration(invalid_text).is_err(), "{invalid_text}");
        }
    }
}
