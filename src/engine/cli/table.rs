//! Formats tables and numbers for terminal output.

/// Formats a table. A column whose header begins with `>` is right-aligned.
pub fn format_table(headers: &[&str], rows: &[Vec<String>]) -> String {
    let names: Vec<String> =
        headers.iter().map(|header| header.trim_start_matches('>').to_owned()).collect();
    let all_rows = || std::iter::once(&names).chain(rows);
    let widths: Vec<usize> = (0..headers.len())
        .map(|column| all_rows().map(|row| row[column].chars().count()).max().unwrap_or_default())
        .collect();

    let mut text = String::new();
    for row in all_rows() {
        let cells = row.iter().zip(headers).zip(&widths).map(|((cell, header), &width)| {
            if header.starts_with('>') {
                format!("{cell:>width$}")
            } else {
                format!("{cell:<width$}")
            }
        });
        text += cells.collect::<Vec<_>>().join("  ").trim_end();
        text.push('\n');
    }
    text
}

/// Formats a byte count in the largest binary unit in which it is at least 1.
pub fn format_bytes(size_bytes: u64) -> String {
    let mut value = size_bytes as f64;
    let mut unit = 0;
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }

    let decimal_places = usize::from(value < 10.0 && unit > 0);
    format!("{value:.decimal_places$} {}", UNITS[unit])
}

pub fn format_millis(seconds: f64) -> String {
    format!("{:.2}", seconds * 1e3)
}

/// Formats a rate per second as an integer, or as `< 1` if it lies between 0 and 1.
pub fn format_rate(value: f64) -> String {
    if value > 0.0 && value < 1.0 { "< 1".into() } else { format!("{value:.0}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_right_aligned() {
        let rows = [["a", "7"], ["long", "1200"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(
            format_table(&["name", ">count"], &rows),
            "name  count\na         7\nlong   1200\n"
        );
        let sizes = [0, 1023, 1024, 20 << 20, 3 << 40].map(format_bytes);
        assert_eq!(sizes, ["0 B", "1023 B", "1.0 KiB", "20 MiB", "3.0 TiB"]);
        assert_eq!([0.0, 0.2, 17.6].map(format_rate), ["0", "< 1", "18"]);
    }
}
