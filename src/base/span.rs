//! Durations in the notation of Go programs, for flags and settings.

use super::Nanos;

/// Parses a duration such as `1h30m` or `500ms`; zero is an error.
pub fn span(text: &str) -> Result<Nanos, String> {
    match span_or_none(text)? {
        Nanos(0) => Err(bad()),
        span => Ok(span),
    }
}

fn bad() -> String {
    "is not a duration such as 10m or 500ms".into()
}

/// The same, but accepts zero.
pub fn span_or_none(text: &str) -> Result<Nanos, String> {
    let (mut rest, mut sum) = (text, 0u64);
    if text == "0" {
        return Ok(Nanos(0));
    }
    if text.is_empty() {
        return Err(bad());
    }
    while !rest.is_empty() {
        let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.').len();
        let (number, tail) = rest.split_at(digits);
        let unit = tail.len() - tail.trim_start_matches(|c: char| c.is_alphabetic()).len();
        let (unit, tail) = tail.split_at(unit);
        let nanos = match unit {
            "ns" => 1,
            "us" | "µs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000u64,
            _ => return Err(bad()),
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        let whole = whole.parse::<u64>().ok().and_then(|whole| whole.checked_mul(nanos));
        let fraction = format!("0.{fraction}").parse::<f64>().map_err(|_| bad())? * nanos as f64;
        sum = whole.and_then(|whole| sum.checked_add(whole)?.checked_add(fraction as u64)).ok_or_else(bad)?;
        rest = tail;
    }
    Ok(Nanos(sum))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_read_as_go_reads_them() {
        assert_eq!(span("1h30m"), Ok(Nanos(5_400_000_000_000)));
        assert_eq!(span("500ms"), Ok(Nanos(500_000_000)));
        assert_eq!(span("600000000000ns"), Ok(Nanos(600_000_000_000)));
        assert_eq!(span("9.9s"), Ok(Nanos(9_900_000_000)));
        assert_eq!((span_or_none("0"), span_or_none("0s")), (Ok(Nanos(0)), Ok(Nanos(0))));
        for bad in ["0", "1.2.3s", ".s", "", "5", "m", "5x", "99999999999999h"] {
            assert!(span(bad).is_err(), "{bad}");
        }
    }
}
