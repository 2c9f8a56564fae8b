//! Rate-limits log lines about events that a client can cause at will. Each combination of kind and
//! source gets at most one line a minute, with a count of the suppressed events.

use std::collections::btree_map::{BTreeMap, Entry};
use std::net::{IpAddr, Ipv6Addr};

use quorate_base::Nanos;

/// How long similar events are suppressed after a line is logged.
const WINDOW: Nanos = Nanos(60_000_000_000);

/// The maximum number of sources that `record` distinguishes. Further sources share one line for
/// each kind.
const SOURCES_MAX: usize = 64;

/// The maximum number of (kind, address) pairs that `record_line` distinguishes. Further pairs
/// share one line.
const LINES_MAX: usize = 256;

/// A bounded table of recently logged events. `S` is the type that identifies the source of an
/// event, such as an address.
///
/// Use a throttle in only one of two ways. With [`record`](Self::record), the count of suppressed
/// events is returned when the next such event is logged. [`record_line`](Self::record_line) stores
/// the line's text, so that [`flush`](Self::flush) can report the count even if no further event
/// occurs.
#[derive(Debug)]
pub struct Throttle<S> {
    lines: BTreeMap<Key<S>, Line>,
    /// The earliest time at which a line's window ends. Before that, `flush` has nothing to do.
    next_flush_at: Nanos,
}

/// The kind of an event and its source. A source of `None` stands for all sources that did not fit
/// into the table.
type Key<S> = (&'static str, Option<S>);

#[derive(Debug, Default)]
struct Line {
    text: String,
    window_end: Nanos,
    suppressed_count: u64,
}

impl<S> Default for Throttle<S> {
    fn default() -> Throttle<S> {
        Throttle { lines: BTreeMap::new(), next_flush_at: Nanos::MAX }
    }
}

impl<S: Ord> Throttle<S> {
    /// Records an event. Returns `None` if it should not be logged, and otherwise the number of
    /// similar events that were suppressed since the last line.
    pub fn record(&mut self, now: Nanos, kind: &'static str, source: S) -> Option<u64> {
        let key = (kind, Some(source));
        if !self.has_capacity(&key, SOURCES_MAX) {
            self.lines.retain(|_, line| now < line.window_end);
        }

        let line = self.entry(key, SOURCES_MAX).or_default();
        if now < line.window_end {
            line.suppressed_count += 1;
            return None;
        }

        line.window_end = now.plus(WINDOW);
        Some(std::mem::take(&mut line.suppressed_count))
    }

    fn has_capacity(&self, key: &Key<S>, limit: usize) -> bool {
        self.lines.len() < limit || self.lines.contains_key(key)
    }

    fn entry(&mut self, key: Key<S>, limit: usize) -> Entry<'_, Key<S>, Line> {
        let (kind, _) = key;
        let key = if self.has_capacity(&key, limit) { key } else { (kind, None) };
        self.lines.entry(key)
    }
}

impl<K: Ord> Throttle<(K, IpAddr)> {
    /// Records an event. Returns the text to log, or `None` if the event is suppressed. The caller
    /// must also call `flush` in every turn.
    pub fn record_line(
        &mut self,
        now: Nanos,
        kind: K,
        from: IpAddr,
        text: impl FnOnce() -> String,
    ) -> Option<&str> {
        let window_end = now.plus(WINDOW);
        self.next_flush_at = self.next_flush_at.min(window_end);

        // A client can influence `kind`, so put it into the key's source, because only the number
        // of distinct sources is limited.
        match self.entry(("", Some((kind, source_prefix(from)))), LINES_MAX) {
            Entry::Vacant(entry) => {
                Some(&entry.insert(Line { text: text(), window_end, suppressed_count: 0 }).text)
            }
            Entry::Occupied(entry) => {
                entry.into_mut().suppressed_count += 1;
                None
            }
        }
    }

    /// For each line whose window has ended and that has suppressed events, calls `report` with the
    /// line's text and the number of these events.
    pub fn flush(&mut self, now: Nanos, mut report: impl FnMut(&str, u64)) {
        if now < self.next_flush_at {
            return;
        }

        self.lines.retain(|_, line| {
            if now < line.window_end {
                return true;
            }

            let suppressed_count = std::mem::take(&mut line.suppressed_count);
            if suppressed_count > 0 {
                report(&line.text, suppressed_count);
                // The report is itself a log line, so it starts a new window.
                line.window_end = now.plus(WINDOW);
            }
            suppressed_count > 0
        });

        self.next_flush_at =
            self.lines.values().map(|line| line.window_end).min().unwrap_or(Nanos::MAX);
    }
}

/// Maps an IPv6 address to its /64 prefix, because one host may own all addresses in it. An IPv4
/// address is left unchanged.
pub fn source_prefix(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64)),
        ip => ip,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(seconds: u64) -> Nanos {
        Nanos::from_millis(seconds * 1000)
    }

    fn flush(throttle: &mut Throttle<(u8, IpAddr)>, now: Nanos) -> Vec<(String, u64)> {
        let mut reports = Vec::new();
        throttle
            .flush(now, |text, suppressed_count| reports.push((text.to_owned(), suppressed_count)));
        reports
    }

    #[test]
    fn a_flood_logs_one_line_a_minute_and_counts_all_events() {
        let mut throttle = Throttle::default();
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let mut record = |now, kind, from: &str| {
            throttle
                .record_line(now, kind, ip(from), || format!("{kind} {from}"))
                .map(str::to_owned)
        };
        assert_eq!(record(secs(0), 1, "10.0.0.1"), Some("1 10.0.0.1".into()));
        assert_eq!(
            record(secs(1), 1, "::ffff:10.0.0.1"),
            None,
            "an IPv4-mapped address is the same source"
        );
        assert_eq!(record(secs(1), 2, "10.0.0.1"), Some("2 10.0.0.1".into()));
        assert_eq!(record(secs(2), 1, "fd00::1"), Some("1 fd00::1".into()));
        assert_eq!(record(secs(2), 1, "fd00::2"), None, "both are in one /64");
        assert_eq!(flush(&mut throttle, secs(59)), []);
        assert_eq!(flush(&mut throttle, secs(60)), [("1 10.0.0.1".into(), 1)]);
        let line = throttle.record_line(secs(61), 1, ip("10.0.0.1"), String::new);
        assert_eq!(line, None, "the report has started a new window");
        assert_eq!(flush(&mut throttle, secs(62)), [("1 fd00::1".into(), 1)]);
        assert_eq!(flush(&mut throttle, secs(200)), [("1 10.0.0.1".into(), 1)]);
        assert_eq!(flush(&mut throttle, secs(300)), []);
        assert!(throttle.lines.is_empty() && throttle.next_flush_at == Nanos::MAX);
    }

    #[test]
    fn lines_are_bounded_for_many_addresses() {
        let mut throttle = Throttle::default();
        let addresses = (0..100_000u32).map(|n| IpAddr::from(n.to_be_bytes()));
        let logged_count = addresses
            .filter(|from| throttle.record_line(secs(1), 0, *from, || "x".into()).is_some())
            .count();
        assert_eq!((logged_count, throttle.lines.len()), (LINES_MAX + 1, LINES_MAX + 1));
        assert_eq!(flush(&mut throttle, secs(61)), [("x".into(), 100_000 - LINES_MAX as u64 - 1)]);
    }

    #[test]
    fn one_line_a_minute_with_a_count() {
        let mut throttle = Throttle::default();
        let suppressed_counts = (0..150)
            .filter_map(|second| throttle.record(Nanos::from_millis(1000 * second), "bad", 7));
        assert_eq!(suppressed_counts.collect::<Vec<_>>(), [0, 59, 59]);
        assert_eq!(throttle.record(Nanos::from_millis(150_000), "worse", 7), Some(0));
        assert_eq!(throttle.record(Nanos::from_millis(150_000), "bad", 8), Some(0));
    }

    #[test]
    fn many_sources_produce_few_lines() {
        let mut throttle = Throttle::default();
        let logged_count = (0..100_000)
            .filter(|&source| throttle.record(Nanos(source), "bad", source).is_some())
            .count();
        assert_eq!(logged_count, SOURCES_MAX + 1);
        assert_eq!(throttle.lines.len(), SOURCES_MAX + 1);
        assert_eq!(
            throttle.record(WINDOW.plus(WINDOW), "bad", 5),
            Some(0),
            "the windows have ended"
        );
    }
}
