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
    if text == "0" {
        return Ok(Nanos(0));
    }
    if text.is_empty() {
        return Err(InvalidDuration);
    }

    let mut rest = text;
    let mut total_nanos = 0u64;
    while !rest.is_empty() {
        let number = take_while(&mut rest, |c| c.is_ascii_digit() || c == '.');
        let unit = take_while(&mut rest, char::is_alphabetic);

        let nanos = term_nanos(number, unit).ok_or(InvalidDuration)?;
        total_nanos = total_nanos.checked_add(nanos).ok_or(InvalidDuration)?;
    }
    Ok(Nanos(total_nanos))
}

/// Removes and returns the leading characters of `text` that `accepts` allows.
fn take_while<'a>(text: &mut &'a str, accepts: impl Fn(char) -> bool) -> &'a str {
    let len = text.len() - text.trim_start_matches(accepts).len();
    let (head, rest) = text.split_at(len);
    *text = rest;
    head
}

/// The value of one term such as `1.5h`, or `None` if it is malformed or too large.
fn term_nanos(number: &str, unit: &str) -> Option<u64> {
    let unit_nanos = match unit {
        "ns" => 1,
        "us" | "µs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000u64,
        _ => return None,
    };

    let (integer, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let integer_nanos = integer.parse::<u64>().ok()?.checked_mul(unit_nanos)?;
    let fraction_nanos = format!("0.{fraction}").parse::<f64>().ok()? * unit_nanos as f64;
    integer_nanos.checked_add(fraction_nanos as u64)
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
