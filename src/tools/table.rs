//! Tables and numbers in readable form.

/// Columns whose head begins with `>` are aligned to the right.
pub fn table(heads: &[&str], rows: &[Vec<String>]) -> String {
    let names: Vec<String> = heads.iter().map(|head| head.trim_start_matches('>').to_owned()).collect();
    let all = || std::iter::once(&names).chain(rows);
    let widths: Vec<usize> = (0..heads.len())
        .map(|at| all().map(|row| row[at].chars().count()).max().unwrap_or_default())
        .collect();
    let mut text = String::new();
    for row in all() {
        let cells = row.iter().zip(heads).zip(&widths).map(|((cell, head), &width)| {
            if head.starts_with('>') { format!("{cell:>width$}") } else { format!("{cell:<width$}") }
        });
        text += cells.collect::<Vec<_>>().join("  ").trim_end();
        text.push('\n');
    }
    text
}

/// Bytes, in the largest unit that gives at least 1.
pub fn bytes(count: u64) -> String {
    let (mut value, mut unit) = (count as f64, 0);
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        (value, unit) = (value / 1024.0, unit + 1);
    }
    let digits = usize::from(value < 10.0 && unit > 0);
    format!("{value:.digits$} {}", UNITS[unit])
}

/// Seconds as milliseconds.
pub fn millis(seconds: f64) -> String {
    format!("{:.2}", seconds * 1e3)
}

/// A rate per second.
pub fn rate(value: f64) -> String {
    if value > 0.0 && value < 1.0 { "< 1".into() } else { format!("{value:.0}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_right_aligned() {
        let rows = [["a", "7"], ["long", "1200"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(table(&["name", ">count"], &rows), "name  count\na         7\nlong   1200\n");
        assert_eq!(
            [0, 1023, 1024, 20 << 20, 3 << 40].map(bytes),
            ["0 B", "1023 B", "1.0 KiB", "20 MiB", "3.0 TiB"]
        );
        assert_eq!([0.0, 0.2, 17.6].map(rate), ["0", "< 1", "18"]);
    }
}
