//! Dates as used in JSON (RFC 3339).

/// Formats milliseconds since 1970 as date and time of day in UTC.
pub fn date(ms: u64) -> String {
    let (days, ms_of_day) = (ms / 86_400_000, ms % 86_400_000);
    // Years begin in March here, so that a leap day comes last; 146,097 days are 400 years.
    let days = days + 719_468;
    let (era, day) = (days / 146_097, days % 146_097);
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (month, year_carry) = if month < 10 { (month + 3, 0) } else { (month - 9, 1) };
    let year = era * 400 + year + year_carry;
    let (hour, minute) = (ms_of_day / 3_600_000, ms_of_day / 60_000 % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{:02}.{:03}Z", ms_of_day / 1000 % 60, ms_of_day % 1000)
}

/// Parses an RFC 3339 timestamp into milliseconds since 1970. Accepts a zone offset and optional fractional seconds.
pub fn parse(text: &str) -> Option<u64> {
    let number = |range: std::ops::Range<usize>| text.get(range)?.parse::<u64>().ok();
    let separators = [(4, b'-'), (7, b'-'), (10, b'T'), (13, b':'), (16, b':')];
    if !text.is_ascii()
        || text.len() < 20
        || separators.iter().any(|(index, separator)| text.as_bytes()[*index] != *separator)
    {
        return None;
    }
    let (year, month, day) = (number(0..4)?, number(5..7)?, number(8..10)?);
    let (hour, minute, second) = (number(11..13)?, number(14..16)?, number(17..19)?);
    let zone_start = 19 + text[19..].find(['Z', '+', '-'])?;
    let fraction: f64 = if zone_start > 19 { format!("0{}", &text[19..zone_start]).parse().ok()? } else { 0.0 };
    let offset_minutes = match &text[zone_start..] {
        "Z" => 0,
        offset => {
            let minutes = offset.get(1..3)?.parse::<i64>().ok()? * 60 + offset.get(4..6)?.parse::<i64>().ok()?;
            if offset.starts_with('-') { -minutes } else { minutes }
        }
    };
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) || year < 1970 {
        return None;
    }
    // Count years from March, so that a leap day comes last.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day - 1;
    let seconds = days.checked_sub(719_468)? * 86_400 + hour * 3600 + minute * 60 + second;
    let millis = (seconds * 1000).checked_add_signed(-offset_minutes * 60_000)?;
    Some(millis + (fraction * 1000.0) as u64)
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
        ] {
            assert_eq!((date(ms), parse(text)), (text.into(), Some(ms)));
        }
        assert_eq!(parse("2000-02-29T01:30:00+01:30"), Some(951_782_400_000));
        for text in ["", "2000-02-29", "2000-13-01T00:00:00Z", "2000-02-29T00:00:00", "0001-01-01T00:00:00Z"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
