//! Limits log lines about events that a client can cause at will: one line a minute for each kind and source, with a count of
//! the suppressed events.

use std::collections::btree_map::{BTreeMap, Entry};
use std::net::{IpAddr, Ipv6Addr};

use quorate_base::Nanos;

/// For this long after a line, similar events are only counted.
const SPAN: Nanos = Nanos(60_000_000_000);

/// The maximum number of sources that `event` distinguishes. Further sources share one line for each kind.
const SOURCES_MAX: usize = 64;

/// The maximum number of kinds and addresses that `line` distinguishes. All further ones share one line.
const LINES_MAX: usize = 256;

/// A bounded table of recent log lines. `S` identifies the source of an event, such as an address.
///
/// Use a throttle in one of two ways. [`event`](Self::event) returns the count of suppressed events with the next event that is
/// logged. [`line`](Self::line) keeps the text, so that [`due`](Self::due) can report the count even if no event follows.
#[derive(Debug)]
pub struct Throttle<S> {
    lines: BTreeMap<Key<S>, Line>,
    /// The earliest time at which `due` has work.
    next: Nanos,
}

/// The kind of event and its source. `None` stands for all sources that did not fit into the table.
type Key<S> = (&'static str, Option<S>);

#[derive(Debug, Default)]
struct Line {
    text: String,
    until: Nanos,
    suppressed: u64,
}

impl<S> Default for Throttle<S> {
    fn default() -> Throttle<S> {
        Throttle { lines: BTreeMap::new(), next: Nanos::MAX }
    }
}

impl<S: Ord> Throttle<S> {
    /// Records an event. If it should be logged, returns the number of events that were suppressed since the last line.
    pub fn event(&mut self, now: Nanos, kind: &'static str, source: S) -> Option<u64> {
        let key = (kind, Some(source));
        if !self.has_room(&key, SOURCES_MAX) {
            self.lines.retain(|_, line| now < line.until);
        }
        let line = self.entry(key, SOURCES_MAX).or_default();
        if now < line.until {
            line.suppressed += 1;
            return None;
        }
        line.until = now.plus(SPAN);
        Some(std::mem::take(&mut line.suppressed))
    }

    fn has_room(&self, key: &Key<S>, most: usize) -> bool {
        self.lines.len() < most || self.lines.contains_key(key)
    }

    fn entry(&mut self, key: Key<S>, most: usize) -> Entry<'_, Key<S>, Line> {
        let key = if self.has_room(&key, most) { key } else { (key.0, None) };
        self.lines.entry(key)
    }
}

impl<K: Ord> Throttle<(K, IpAddr)> {
    /// Records an event, and returns the text to log now, if any. The caller must also call `due` in every turn.
    pub fn line(&mut self, now: Nanos, kind: K, from: IpAddr, text: impl FnOnce() -> String) -> Option<&str> {
        let until = now.plus(SPAN);
        self.next = self.next.min(until);
        // A client can influence `kind`, so it is part of the source, whose number is bounded.
        match self.entry(("", Some((kind, network(from)))), LINES_MAX) {
            Entry::Vacant(entry) => Some(&entry.insert(Line { text: text(), until, suppressed: 0 }).text),
            Entry::Occupied(entry) => {
                entry.into_mut().suppressed += 1;
                None
            }
        }
    }

    /// Calls `report` for each line whose minute is over and that has suppressed events, with their number.
    pub fn due(&mut self, now: Nanos, mut report: impl FnMut(&str, u64)) {
        if now < self.next {
            return;
        }
        self.lines.retain(|_, line| {
            if now < line.until {
                return true;
            }
            let suppressed = std::mem::take(&mut line.suppressed);
            if suppressed > 0 {
                report(&line.text, suppressed);
                line.until = now.plus(SPAN); // The report counts as a line.
            }
            suppressed > 0
        });
        self.next = self.lines.values().map(|line| line.until).min().unwrap_or(Nanos::MAX);
    }
}

/// An IPv6 address stands for its /64 network, since one host may have all addresses in it.
fn network(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64)),
        ip => ip,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Nanos {
        Nanos::from_millis(seconds * 1000)
    }

    fn due(throttle: &mut Throttle<(u8, IpAddr)>, now: Nanos) -> Vec<(String, u64)> {
        let mut reports = Vec::new();
        throttle.due(now, |text, suppressed| reports.push((text.to_owned(), suppressed)));
        reports
    }

    #[test]
    fn a_flood_logs_one_line_a_minute_and_counts_all_events() {
        let mut throttle = Throttle::default();
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let mut say = |now, kind, from: &str| {
            throttle.line(now, kind, ip(from), || format!("{kind} {from}")).map(str::to_owned)
        };
        assert_eq!(say(at(0), 1, "10.0.0.1"), Some("1 10.0.0.1".into()));
        assert_eq!(say(at(1), 1, "::ffff:10.0.0.1"), None, "the same address in other words");
        assert_eq!(say(at(1), 2, "10.0.0.1"), Some("2 10.0.0.1".into()));
        assert_eq!(say(at(2), 1, "fd00::1"), Some("1 fd00::1".into()));
        assert_eq!(say(at(2), 1, "fd00::2"), None, "one host can have both");
        assert_eq!(due(&mut throttle, at(59)), []);
        assert_eq!(due(&mut throttle, at(60)), [("1 10.0.0.1".into(), 1)]);
        assert_eq!(throttle.line(at(61), 1, ip("10.0.0.1"), String::new), None, "the count was a line");
        assert_eq!(due(&mut throttle, at(62)), [("1 fd00::1".into(), 1)]);
        assert_eq!(due(&mut throttle, at(200)), [("1 10.0.0.1".into(), 1)]);
        assert_eq!(due(&mut throttle, at(300)), []);
        assert!(throttle.lines.is_empty() && throttle.next == Nanos::MAX);
    }

    #[test]
    fn any_number_of_addresses_is_a_bounded_number_of_lines() {
        let mut throttle = Throttle::default();
        let addresses = (0..100_000u32).map(|n| IpAddr::from(n.to_be_bytes()));
        let logged = addresses.filter(|from| throttle.line(at(1), 0, *from, || "x".into()).is_some()).count();
        assert_eq!((logged, throttle.lines.len()), (LINES_MAX + 1, LINES_MAX + 1));
        assert_eq!(due(&mut throttle, at(61)), [("x".into(), 100_000 - LINES_MAX as u64 - 1)]);
    }

    #[test]
    fn one_line_a_minute_with_a_count() {
        let mut throttle = Throttle::default();
        let logged =
            (0..150).filter_map(|second| throttle.event(Nanos::from_millis(1000 * second), "bad", 7));
        assert_eq!(logged.collect::<Vec<_>>(), [0, 59, 59]);
        assert_eq!(throttle.event(Nanos::from_millis(150_000), "worse", 7), Some(0));
        assert_eq!(throttle.event(Nanos::from_millis(150_000), "bad", 8), Some(0));
    }

    #[test]
    fn many_sources_produce_few_lines() {
        let mut throttle = Throttle::default();
        let logged =
            (0..100_000).filter(|&source| throttle.event(Nanos(source), "bad", source).is_some()).count();
        assert_eq!(logged, SOURCES_MAX + 1);
        assert_eq!(throttle.lines.len(), SOURCES_MAX + 1);
        assert_eq!(throttle.event(SPAN.plus(SPAN), "bad", 5), Some(0), "their minute is over");
    }
}
