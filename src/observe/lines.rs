//! The newest lines of the log, for remote viewers.

use std::collections::VecDeque;
use std::sync::Mutex;

use tracing::Level;

const MOST: usize = 512;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub level: Level,
    /// The time, formatted.
    pub at: String,
    pub text: String,
}

/// The number of the next line, and the newest lines.
static LINES: Mutex<(u64, VecDeque<Line>)> = Mutex::new((0, VecDeque::new()));

pub fn put(line: Line) {
    let mut lines = LINES.lock().expect("the lock is not poisoned");
    if lines.1.len() == MOST {
        lines.1.pop_front();
    }
    lines.1.push_back(line);
    lines.0 += 1;
}

/// The lines from `number` on that are still kept, and the number of the next line.
pub fn since(number: u64) -> (u64, Vec<Line>) {
    let lines = LINES.lock().expect("the lock is not poisoned");
    let count = lines.0.saturating_sub(number).min(lines.1.len() as u64) as usize;
    (lines.0, lines.1.iter().skip(lines.1.len() - count).cloned().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_lines_are_kept() {
        let (start, _) = since(u64::MAX);
        for nth in 0..MOST + 1 {
            put(Line { level: Level::INFO, at: String::new(), text: nth.to_string() });
        }
        let (next, all) = since(start);
        assert!(next > start + MOST as u64 && all.len() == MOST && all.last().unwrap().text == "512");
        assert!(since(next).1.is_empty());
    }
}
