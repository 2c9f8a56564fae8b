//! The figures of a trace. Their memory does not grow with its length.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use hdrhistogram::Histogram;
use loadgen_trace::{AccessKind, Class, Event, Protocol, Record, Request, Response};
use serde_json::{Value, json};

use crate::load::record::{histogram, record};
use crate::results::metrics::{quantile_us, round};

const HOT_PREFIX_COUNT: usize = 10;
/// With more prefixes than this, the summary forgets the less used half.
const PREFIXES_MAX: usize = 100_000;
const PREFIX_BYTES_MAX: usize = 200;
const BURST_PERIODS: [(&str, u64); 3] =
    [("1 s", 1_000_000), ("100 ms", 100_000), ("10 ms", 10_000)];

struct Kind {
    count: u64,
    response_count: u64,
    /// The responses that report an error, a false condition or a missing key.
    negative_count: u64,
    latency: Histogram<u64>,
}

/// The numbers of reads, writes and watches.
#[derive(Clone, Copy, Default)]
struct PrefixUse([u64; 3]);

impl PrefixUse {
    fn total(self) -> u64 {
        self.0.iter().sum()
    }
}

/// The number of requests in one of the periods of equal length into which a trace is divided.
#[derive(Clone, Copy, Default)]
struct Period {
    index: u64,
    count: u64,
}

pub struct Summary {
    levels: usize,
    has_started: bool,
    time_us: u64,
    state_key_count: u64,
    state_value_bytes: u64,

    kinds: BTreeMap<&'static str, Kind>,
    write_count: u64,
    /// The kind and the time of each request that waits for its response.
    pending: HashMap<u64, (&'static str, u64)>,
    /// The sizes of keys, of written values and of responses.
    sizes: [Histogram<u64>; 3],
    prefixes: HashMap<Vec<u8>, PrefixUse>,
    access_count: u64,
    /// The current and the busiest period, for each of `BURST_PERIODS`.
    periods: [(Period, Period); 3],

    conn_count: u64,
    open_conn_count: u64,
    open_conn_count_max: u64,
    /// The open connections that have set a watch.
    watching_conns: BTreeSet<u32>,
    watcher_count: u64,
    watch_count: u64,
    event_count: u64,
    unparsed_count: u64,
    dropped_count: u64,
}

impl Summary {
    pub fn new(levels: usize) -> Summary {
        let sizes = || Histogram::new_with_max(1 << 40, 3).expect("constant bounds are valid");
        Summary {
            levels,
            has_started: false,
            time_us: 0,
            state_key_count: 0,
            state_value_bytes: 0,
            kinds: BTreeMap::new(),
            write_count: 0,
            pending: HashMap::new(),
            sizes: [sizes(), sizes(), sizes()],
            prefixes: HashMap::new(),
            access_count: 0,
            periods: Default::default(),
            conn_count: 0,
            open_conn_count: 0,
            open_conn_count_max: 0,
            watching_conns: BTreeSet::new(),
            watcher_count: 0,
            watch_count: 0,
            event_count: 0,
            unparsed_count: 0,
            dropped_count: 0,
        }
    }

    pub fn add(&mut self, Record { time_us, event }: &Record) {
        self.time_us = *time_us;
        match event {
            Event::Start => self.has_started = true,
            Event::Request { request, .. } if !self.has_started => self.add_state(request),
            _ if !self.has_started => {}
            Event::Open { .. } => {
                self.conn_count += 1;
                self.open_conn_count += 1;
                self.open_conn_count_max = self.open_conn_count_max.max(self.open_conn_count);
            }
            Event::Close { conn } => {
                self.open_conn_count = self.open_conn_count.saturating_sub(1);
                self.watching_conns.remove(conn);
            }
            Event::Request { conn, id, request } => {
                self.add_request(*id, request);
                self.add_accesses(*conn, request);
            }
            Event::Response { id, response } => self.add_response(*id, response.as_ref()),
            Event::Notified { count } => self.event_count += u64::from(*count),
            Event::Unparsed { .. } => self.unparsed_count += 1,
            Event::Dropped { count } => {
                self.dropped_count = self.dropped_count.saturating_add(*count);
                self.pending.clear();
            }
            Event::End => {}
        }
    }

    fn add_state(&mut self, request: &Request) {
        for access in request.accesses() {
            if let (AccessKind::Write(value), true) = (access.kind, access.is_key) {
                self.state_key_count += 1;
                self.state_value_bytes += value.map_or(0, |value| u64::from(value.len));
            }
        }
    }

    fn add_request(&mut self, id: u64, request: &Request) {
        let (name, class) = request.kind();
        let new_kind =
            || Kind { count: 0, response_count: 0, negative_count: 0, latency: histogram() };
        self.kinds.entry(name).or_insert_with(new_kind).count += 1;
        self.write_count += u64::from(class.is_write());
        if !matches!(class, Class::OneWay | Class::Skipped) {
            self.pending.insert(id, (name, self.time_us));
        }

        for ((current, busiest), (_, len_us)) in self.periods.iter_mut().zip(BURST_PERIODS) {
            let index = self.time_us / len_us;
            *current =
                Period { index, count: if current.index == index { current.count + 1 } else { 1 } };
            if current.count > busiest.count {
                *busiest = *current;
            }
        }
    }

    /// Counts each key once for each request, by its strongest use.
    fn add_accesses(&mut self, conn: u32, request: &Request) {
        let mut columns = BTreeMap::new();
        for access in request.accesses() {
            let column = match access.kind {
                AccessKind::Write(value) | AccessKind::Append(value) => {
                    value
                        .into_iter()
                        .for_each(|value| self.sizes[1].saturating_record(value.len.into()));
                    1
                }
                AccessKind::Watch => {
                    self.watch_count += 1;
                    self.watcher_count += u64::from(self.watching_conns.insert(conn));
                    2
                }
                _ => 0,
            };
            if access.is_key {
                columns
                    .entry(access.name)
                    .and_modify(|old| *old = column.max(*old))
                    .or_insert(column);
            }
        }

        for (key, column) in columns {
            self.sizes[0].saturating_record(key.len() as u64);
            self.access_count += 1;
            self.prefixes.entry(prefix_of(key, self.levels).to_vec()).or_default().0[column] += 1;
        }
        if self.prefixes.len() > PREFIXES_MAX {
            self.prefixes = self.hottest_prefixes(PREFIXES_MAX / 2).into_iter().collect();
        }
    }

    fn add_response(&mut self, id: u64, response: Option<&Response>) {
        let Some(((name, sent_at_us), response)) = self.pending.remove(&id).zip(response) else {
            return;
        };
        let kind = self.kinds.get_mut(name).expect("its request was counted");

        kind.response_count += 1;
        kind.negative_count += u64::from(response.outcome != Default::default());
        record(&mut kind.latency, 1_000 * self.time_us.saturating_sub(sent_at_us));
        self.sizes[2].saturating_record(response.size_bytes);
    }

    fn hottest_prefixes(&self, count: usize) -> Vec<(Vec<u8>, PrefixUse)> {
        let mut prefixes = Vec::from_iter(&self.prefixes);
        prefixes.sort_by_key(|&(prefix, uses)| (Reverse(uses.total()), prefix));
        prefixes.into_iter().take(count).map(|(prefix, uses)| (prefix.clone(), *uses)).collect()
    }

    fn request_count(&self) -> u64 {
        self.kinds.values().map(|kind| kind.count).sum()
    }

    pub fn to_json(&self, protocol: Protocol) -> Value {
        let secs = self.time_us.max(1) as f64 / 1e6;
        json!({
            "protocol": protocol.name(),
            "secs": round(secs),
            "requests": self.request_count(),
            "requests_per_s": round(self.request_count() as f64 / secs),
            "write_percent": percent(self.write_count, self.request_count()),
            "conns": self.conn_count,
            "conns_max": self.open_conn_count_max,
            "state": { "keys": self.state_key_count, "value_bytes": self.state_value_bytes },
            "mix": self.mix(),
            "sizes": self.size_rows(),
            "hot_prefixes": self.prefix_rows(),
            "bursts": self.bursts(),
            "watchers": {
                "conns": self.watcher_count,
                "watches": self.watch_count,
                "events": self.event_count,
            },
            "unparsed_conns": self.unparsed_count,
            "dropped_records": self.dropped_count,
        })
    }

    fn mix(&self) -> Value {
        let mut kinds = Vec::from_iter(&self.kinds);
        kinds.sort_by_key(|(_, kind)| Reverse(kind.count));

        Value::from_iter(kinds.into_iter().map(|(name, kind)| {
            json!({
                "name": name,
                "count": kind.count,
                "percent": percent(kind.count, self.request_count()),
                "negative_percent": percent(kind.negative_count, kind.response_count),
                "p50_us": quantile_us(&kind.latency, 0.5),
                "p99_us": quantile_us(&kind.latency, 0.99),
            })
        }))
    }

    fn size_rows(&self) -> Value {
        let names = ["keys", "written values", "responses"];
        Value::from_iter(names.iter().zip(&self.sizes).map(|(name, sizes)| {
            let [p50, p90, p99, max] = [0.5, 0.9, 0.99, 1.0]
                .map(|quantile| (!sizes.is_empty()).then(|| sizes.value_at_quantile(quantile)));
            json!({ "name": name, "p50": p50, "p90": p90, "p99": p99, "max": max })
        }))
    }

    fn prefix_rows(&self) -> Value {
        Value::from_iter(self.hottest_prefixes(HOT_PREFIX_COUNT).into_iter().map(
            |(prefix, uses)| {
                let [reads, writes, watches] = uses.0;
                json!({
                    "name": prefix.escape_ascii().to_string(),
                    "percent": percent(uses.total(), self.access_count),
                    "reads": reads,
                    "writes": writes,
                    "watches": watches,
                })
            },
        ))
    }

    fn bursts(&self) -> Value {
        Value::from_iter(BURST_PERIODS.iter().zip(self.periods).map(
            |((name, len_us), (_, busiest))| {
                let mean =
                    self.request_count() as f64 * *len_us as f64 / self.time_us.max(*len_us) as f64;
                json!({
                    "name": name,
                    "count": busiest.count,
                    "over_mean": (mean > 0.0).then(|| round(busiest.count as f64 / mean)),
                    "at_s": round((busiest.index * len_us) as f64 / 1e6),
                })
            },
        ))
    }
}

fn percent(part: u64, total: u64) -> Option<Value> {
    (total > 0).then(|| round(100.0 * part as f64 / total as f64))
}

/// The first `levels` segments of a key.
fn prefix_of(key: &[u8], levels: usize) -> &[u8] {
    let mut slashes = (1..key.len()).filter(|&index| key[index] == b'/');
    let end = slashes.nth(levels.saturating_sub(1)).unwrap_or(key.len());
    &key[..end.min(PREFIX_BYTES_MAX)]
}
