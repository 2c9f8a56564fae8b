//! Limits log lines about events that anybody can cause repeatedly: one line a minute for each kind and source.

use quorate_base::Nanos;

const PAUSE: Nanos = Nanos(60_000_000_000);

/// The most lines remembered. Further sources share one line for each kind.
const SOURCES_MAX: usize = 64;

/// `W` identifies a source, such as an address.
#[derive(Debug)]
pub struct Repeats<W> {
    lines: Vec<Line<W>>,
}

#[derive(Debug)]
struct Line<W> {
    kind: &'static str,
    /// `None`: the sources that share a line.
    who: Option<W>,
    said: Nanos,
    /// How many events were not logged since.
    more: u64,
}

impl<W> Default for Repeats<W> {
    fn default() -> Repeats<W> {
        Repeats { lines: Vec::new() }
    }
}

impl<W: Copy + PartialEq> Repeats<W> {
    /// Reports an event. `Some`: log it now, with this number of events that were not logged since the last line.
    pub fn say(&mut self, now: Nanos, kind: &'static str, who: W) -> Option<u64> {
        let is_over = |line: &Line<W>| now.since(line.said) >= PAUSE;
        let at = |lines: &[Line<W>], who| lines.iter().position(|line| line.kind == kind && line.who == who);
        let mut who = Some(who);
        if at(&self.lines, who).is_none() && self.lines.len() >= SOURCES_MAX {
            self.lines.retain(|line| !is_over(line));
            if self.lines.len() >= SOURCES_MAX {
                who = None;
            }
        }
        let Some(at) = at(&self.lines, who) else {
            self.lines.push(Line { kind, who, said: now, more: 0 });
            return Some(0);
        };
        let line = &mut self.lines[at];
        if !is_over(line) {
            line.more += 1;
            return None;
        }
        line.said = now;
        Some(std::mem::take(&mut line.more))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_a_minute_with_a_count() {
        let mut repeats = Repeats::default();
        let said = (0..150).filter_map(|second| repeats.say(Nanos::from_millis(1000 * second), "bad", 7));
        assert_eq!(said.collect::<Vec<_>>(), [0, 59, 59]);
        assert_eq!(repeats.say(Nanos::from_millis(150_000), "worse", 7), Some(0));
        assert_eq!(repeats.say(Nanos::from_millis(150_000), "bad", 8), Some(0));
    }

    #[test]
    fn however_many_sources_there_are_few_lines_come_of_them() {
        let mut repeats = Repeats::default();
        let said = (0..100_000).filter(|&source| repeats.say(Nanos(source), "bad", source).is_some()).count();
        assert_eq!(said, SOURCES_MAX + 1);
        assert_eq!(repeats.lines.len(), SOURCES_MAX + 1);
        assert_eq!(repeats.say(PAUSE.plus(PAUSE), "bad", 5), Some(0), "their minute is over");
    }
}
