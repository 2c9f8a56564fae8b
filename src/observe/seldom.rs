//! Limits log lines that strangers can cause as often as they like: one a minute for each kind and address, with a
//! count of those left out.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use quorate_base::Nanos;

/// For this long after a line, further ones like it are only counted.
const SPAN: Nanos = Nanos(60_000_000_000);

/// The most kinds and addresses that are distinguished. Further ones share one line.
const LINES_MAX: usize = 256;

/// Call `line` for each event, and `due` in every turn, which reports what was left out.
#[derive(Debug)]
pub struct Seldom<K> {
    lines: BTreeMap<Option<(K, IpAddr)>, Line>,
    /// The earliest end of a line's minute.
    next: Nanos,
}

#[derive(Debug)]
struct Line {
    text: String,
    until: Nanos,
    left_out: u64,
}

impl<K> Default for Seldom<K> {
    fn default() -> Seldom<K> {
        Seldom { lines: BTreeMap::new(), next: Nanos::MAX }
    }
}

impl<K: Ord> Seldom<K> {
    /// The text to log now, if any.
    pub fn line(&mut self, now: Nanos, kind: K, from: IpAddr, text: impl FnOnce() -> String) -> Option<&str> {
        let mut key = Some((kind, network(from)));
        if self.lines.len() >= LINES_MAX && !self.lines.contains_key(&key) {
            key = None;
        }
        if let Some(line) = self.lines.get_mut(&key) {
            line.left_out += 1;
            return None;
        }
        let until = now.plus(SPAN);
        self.next = self.next.min(until);
        Some(&self.lines.entry(key).or_insert(Line { text: text(), until, left_out: 0 }).text)
    }

    /// For each line whose minute is over, calls `tell` with the number of similar lines that were left out, if there
    /// were any. Returns at once if no minute is over.
    pub fn due(&mut self, now: Nanos, mut tell: impl FnMut(&str, u64)) {
        if now < self.next {
            return;
        }
        self.lines.retain(|_, line| {
            if now < line.until {
                return true;
            }
            let left_out = std::mem::take(&mut line.left_out);
            if left_out > 0 {
                tell(&line.text, left_out);
                line.until = now.plus(SPAN); // That was a line, too.
            }
            left_out > 0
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

    fn due(seldom: &mut Seldom<u8>, now: Nanos) -> Vec<(String, u64)> {
        let mut told = Vec::new();
        seldom.due(now, |text, left_out| told.push((text.to_owned(), left_out)));
        told
    }

    #[test]
    fn a_flood_is_a_line_a_minute_and_nothing_is_forgotten() {
        let mut seldom = Seldom::default();
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let mut say = |now, kind, from: &str| {
            seldom.line(now, kind, ip(from), || format!("{kind} {from}")).map(str::to_owned)
        };
        assert_eq!(say(at(0), 1, "10.0.0.1"), Some("1 10.0.0.1".into()));
        assert_eq!(say(at(1), 1, "::ffff:10.0.0.1"), None, "the same address in other words");
        assert_eq!(say(at(1), 2, "10.0.0.1"), Some("2 10.0.0.1".into()));
        assert_eq!(say(at(2), 1, "fd00::1"), Some("1 fd00::1".into()));
        assert_eq!(say(at(2), 1, "fd00::2"), None, "one host can have both");
        assert_eq!(due(&mut seldom, at(59)), []);
        assert_eq!(due(&mut seldom, at(60)), [("1 10.0.0.1".into(), 1)]);
        assert_eq!(seldom.line(at(61), 1, ip("10.0.0.1"), String::new), None, "the count was a line");
        assert_eq!(due(&mut seldom, at(62)), [("1 fd00::1".into(), 1)]);
        assert_eq!(due(&mut seldom, at(200)), [("1 10.0.0.1".into(), 1)]);
        assert_eq!(due(&mut seldom, at(300)), []);
        assert!(seldom.lines.is_empty() && seldom.next == Nanos::MAX);
    }

    #[test]
    fn any_number_of_addresses_is_a_bounded_number_of_lines() {
        let mut seldom = Seldom::default();
        let addresses = (0..100_000u32).map(|n| IpAddr::from(n.to_be_bytes()));
        let said = addresses.filter(|from| seldom.line(at(1), 0, *from, || "x".into()).is_some()).count();
        assert_eq!((said, seldom.lines.len()), (LINES_MAX + 1, LINES_MAX + 1));
        assert_eq!(due(&mut seldom, at(61)), [("x".into(), 100_000 - LINES_MAX as u64 - 1)]);
    }
}
