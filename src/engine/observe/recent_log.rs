//! A ring buffer of this process's most recent log lines, which the admin port serves.

use std::collections::VecDeque;
use std::sync::Mutex;

use tracing::Level;

const LINES_MAX: usize = 512;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    pub level: Level,
    /// The formatted timestamp of the line.
    pub time: String,
    pub text: String,
}

/// The sequence number that the next line will get, and the most recent lines.
static LINES: Mutex<(u64, VecDeque<LogLine>)> = Mutex::new((0, VecDeque::new()));

pub fn push(line: LogLine) {
    let mut lines = LINES.lock().expect("the lock is not poisoned");
    if lines.1.len() == LINES_MAX {
        lines.1.pop_front();
    }
    lines.1.push_back(line);
    lines.0 += 1;
}

/// Returns the sequence number that the next line will get, and all buffered lines whose sequence
/// number is at least `number`.
pub fn since(number: u64) -> (u64, Vec<LogLine>) {
    let lines = LINES.lock().expect("the lock is not poisoned");
    let count = lines.0.saturating_sub(number).min(lines.1.len() as u64) as usize;
    (lines.0, lines.1.iter().skip(lines.1.len() - count).cloned().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_lines_are_kept() {
        let (first_number, _) = since(u64::MAX);
        for index in 0..LINES_MAX + 1 {
            push(LogLine { level: Level::INFO, time: String::new(), text: index.to_string() });
        }
        let (next_number, lines) = since(first_number);
        assert!(
            next_number > first_number + LINES_MAX as u64
                && lines.len() == LINES_MAX
                && lines.last().unwrap().text == "512"
        );
        assert!(since(next_number).1.is_empty());
    }
}
