//! The costs on one node, in the form that members send to each other.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use quorate_api::accounts::{ExpensiveRequest, StoredLabel, work_seconds};
use quorate_base::Nanos;
use quorate_pipeline::edge::{ClientCosts, CostReport};
use serde::{Deserialize, Serialize};

/// A node reports this many clients for each `Measure`, and a ranking shows as many.
pub const CLIENTS_MAX: usize = 100;
/// A node reports this many samples, which stand for the most work.
const SAMPLES_MAX: usize = 2048;

/// Whether a report contains the names of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    Clients,
    Keys,
}

impl Detail {
    pub fn peer_page(self) -> &'static str {
        match self {
            Detail::Clients => "top clients",
            Detail::Keys => "top keys",
        }
    }
}

/// What clients are ranked by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    Work,
    Requests,
    Bytes,
    Memory,
}

impl Measure {
    const ALL: [(&str, Measure); 4] = [
        ("work", Measure::Work),
        ("requests", Measure::Requests),
        ("bytes", Measure::Bytes),
        ("memory", Measure::Memory),
    ];

    pub fn parse(name: &str) -> Option<Measure> {
        Measure::ALL.iter().find(|(known, _)| *known == name).map(|(_, measure)| *measure)
    }

    pub fn of(self, load: &Load) -> f64 {
        match self {
            Measure::Work => load.work,
            Measure::Requests => load.requests,
            Measure::Bytes => load.bytes_in + load.bytes_out,
            Measure::Memory => load.memory as f64,
        }
    }
}

/// The first four fields are rates per second. Work is in seconds, so 1 stands for one busy core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    pub work: f64,
    pub requests: f64,
    pub bytes_in: f64,
    pub bytes_out: f64,
    pub memory: u64,
    pub connections: u64,
    /// The average number of connections that wait for their fair share.
    pub waiting: f64,
    /// The requests per second that are rejected because they have waited too long.
    pub rejections: f64,
}

impl Load {
    pub fn new(client: &ClientCosts, window: Nanos) -> Load {
        let rate = |count: u64| count as f64 / seconds(window);
        Load {
            work: work_seconds(client.recent.work) / seconds(window),
            requests: rate(client.recent.requests),
            bytes_in: rate(client.recent.bytes_in),
            bytes_out: rate(client.recent.bytes_out),
            memory: client.memory_bytes,
            connections: client.connection_count.into(),
            waiting: rate(client.recent.wait_ns) / 1e9,
            rejections: rate(client.recent.rejections),
        }
    }
}

impl AddAssign for Load {
    fn add_assign(&mut self, other: Load) {
        self.work += other.work;
        self.requests += other.requests;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        self.memory += other.memory;
        self.connections += other.connections;
        self.waiting += other.waiting;
        self.rejections += other.rejections;
    }
}

/// The result is never 0, so it is safe as a divisor.
fn seconds(time: Nanos) -> f64 {
    time.0.max(1) as f64 / 1e9
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ClientLoad {
    pub client: String,
    pub kind: String,
    pub load: Load,
}

/// Who has done what to which key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Activity {
    pub client: String,
    pub protocol: String,
    pub operation: String,
    /// What the key stands for, such as `key` or `service`.
    pub kind: String,
    /// `None` if the request has no key, or if the report must not show it.
    pub key: Option<String>,
}

impl Activity {
    /// This is the only place where a key enters a report.
    fn new(client: &str, label: Option<&StoredLabel>, detail: Detail) -> Activity {
        let key = label.filter(|_| detail == Detail::Keys).map(StoredLabel::key_text);
        Activity {
            client: client.into(),
            protocol: label.map_or("unknown", |label| label.space().protocol).into(),
            operation: label.map_or("other", StoredLabel::operation).into(),
            kind: label.map_or("key", |label| label.space().kind).into(),
            key: key.filter(|key| !key.is_empty()),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Sample {
    pub activity: Activity,
    /// The estimated seconds of work per second.
    pub work: f64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Expensive {
    #[serde(flatten)]
    pub activity: Activity,
    pub node: u8,
    /// In seconds.
    pub work: f64,
    /// The seconds since the request has ended.
    pub age: f64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct NodeCosts {
    pub node: u8,
    /// The number and the load of all active clients, including those that `clients` omits.
    pub client_count: usize,
    pub total: Load,
    pub clients: Vec<ClientLoad>,
    pub samples: Vec<Sample>,
    pub expensive: Vec<Expensive>,
}

impl NodeCosts {
    pub fn new(node: u8, reports: &[CostReport], detail: Detail) -> NodeCosts {
        let clients = active_clients(reports);
        let mut total = Load::default();
        clients.values().for_each(|load| total += *load);

        let to_expensive = |(age, request): &(Nanos, ExpensiveRequest)| Expensive {
            activity: Activity::new(&request.client_name, request.label.as_ref(), detail),
            node,
            work: work_seconds(request.work),
            age: seconds(*age),
        };
        let expensive = reports.iter().flat_map(|report| &report.expensive).map(to_expensive);

        NodeCosts {
            node,
            client_count: clients.len(),
            total,
            clients: heaviest_clients(clients),
            samples: merge_samples(reports, detail),
            expensive: expensive.collect(),
        }
    }
}

/// The load of each client, by its name and kind.
type Loads<'a> = BTreeMap<(&'a str, &'static str), Load>;

fn active_clients(reports: &[CostReport]) -> Loads<'_> {
    let mut loads = Loads::new();
    for report in reports {
        for client in &report.clients {
            let load = Load::new(client, report.window);
            if load != Load::default() {
                *loads.entry((&client.name, client.kind)).or_default() += load;
            }
        }
    }
    loads
}

/// Selects the clients that are among the heaviest by any measure, and those that wait most.
fn heaviest_clients(loads: Loads<'_>) -> Vec<ClientLoad> {
    let mut candidates = Vec::from_iter(loads);
    let mut heaviest = Loads::new();
    let mut select = |score: &dyn Fn(&Load) -> f64| {
        if candidates.len() > CLIENTS_MAX {
            candidates.select_nth_unstable_by(CLIENTS_MAX, |(_, a), (_, b)| {
                score(b).total_cmp(&score(a))
            });
        }
        heaviest.extend(candidates.iter().take(CLIENTS_MAX).copied());
    };
    Measure::ALL.iter().for_each(|(_, measure)| select(&|load| measure.of(load)));
    select(&|load| load.waiting);

    let to_row = |((client, kind), load): ((&str, &str), Load)| ClientLoad {
        client: client.into(),
        kind: kind.into(),
        load,
    };
    heaviest.into_iter().map(to_row).collect()
}

fn merge_samples(reports: &[CostReport], detail: Detail) -> Vec<Sample> {
    let mut work_by_activity = BTreeMap::<Activity, f64>::new();
    for report in reports {
        for sample in &report.samples {
            let activity = Activity::new(&sample.client_name, Some(&sample.label), detail);
            let work = work_seconds(sample.work) / seconds(report.window);
            *work_by_activity.entry(activity).or_default() += work;
        }
    }

    let samples = work_by_activity.into_iter().map(|(activity, work)| Sample { activity, work });
    largest(samples, SAMPLES_MAX, |sample| sample.work)
}

/// Returns the `count` items with the highest score, in descending order.
pub fn largest<T>(
    items: impl IntoIterator<Item = T>,
    count: usize,
    score: impl Fn(&T) -> f64,
) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort_by(|a, b| score(b).total_cmp(&score(a)));
    items.truncate(count);
    items
}
