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

struct RecentLog {
    /// The sequence number that the next line will get.
    next_number: u64,
    lines: VecDeque<LogLine>,
}

static LOG: Mutex<RecentLog> = Mutex::new(RecentLog { next_number: 0, lines: VecDeque::new() });

pub fn push(line: LogLine) {
    let mut log = LOG.lock().expect("the lock is not poisoned");
    if log.lines.len() == LINES_MAX {
        log.lines.pop_front();
    }

    log.lines.push_back(line);
    log.next_number += 1;
}

/// Returns the sequence number that the next line will get, and all buffered lines whose sequence
/// number is at least `number`.
pub fn since(number: u64) -> (u64, Vec<LogLine>) {
    let log = LOG.lock().expect("the lock is not poisoned");
    let count = log.next_number.saturating_sub(number).min(log.lines.len() as u64) as usize;

    let lines = log.lines.iter().skip(log.lines.len() - count).cloned().collect();
    (log.next_number, lines)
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
