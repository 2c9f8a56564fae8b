//! Reports the costs of an edge's clients to operators, and logs expensive requests.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;

use quorate_api::accounts::{
    Account, ClientId, ExpensiveRequest, Ledger, StoredLabel, Tally, Window, work_seconds,
};
use quorate_base::Nanos;
use quorate_observe::Throttle;

use super::connections::scan::Scan;
use super::exchange::Exchange;

/// How many expensive requests an edge remembers, and for how long.
const RECENT_REQUESTS_MAX: usize = 32;
const RECENT_REQUEST_AGE_MAX: Nanos = Nanos(600_000_000_000);

/// A copy of one account.
#[derive(Clone, Debug)]
pub struct ClientCosts {
    pub name: Arc<str>,
    pub kind: &'static str,
    /// The costs within `CostReport::window`.
    pub recent: Tally,
    pub total: Tally,
    pub connection_count: u32,
    pub memory_bytes: u64,
}

impl ClientCosts {
    fn new(account: &Account, window: Window) -> ClientCosts {
        ClientCosts {
            name: account.name().clone(),
            kind: account.client().kind(),
            recent: account.recent(window),
            total: account.total(),
            connection_count: account.connection_count(),
            memory_bytes: account.memory_bytes(),
        }
    }
}

/// A request that stands for `work` within `CostReport::window`.
#[derive(Clone, Debug)]
pub struct SampledRequest {
    pub client_name: Arc<str>,
    pub label: StoredLabel,
    pub work: u64,
}

#[derive(Clone, Debug, Default)]
pub struct CostReport {
    /// The length of the time that the recent costs and the samples cover.
    pub window: Nanos,
    pub clients: Vec<ClientCosts>,
    pub samples: Vec<SampledRequest>,
    /// The latest expensive requests, each with the time since it ended.
    pub expensive: Vec<(Nanos, ExpensiveRequest)>,
}

/// Builds a report over several turns. The edge only copies, and the admin thread ranks and merges.
#[derive(Default)]
pub struct CostReporter {
    completed_request_id: u64,
    scan: Scan,
    /// The window in which the scan has begun, and the accounts that it has copied.
    window: Window,
    clients: Vec<ClientCosts>,

    /// The latest expensive requests, each with the time at which it ended.
    expensive: VecDeque<(Nanos, ExpensiveRequest)>,
    /// Allows one line a minute for each operation of a client.
    throttle: Throttle<ClientId>,
}

impl CostReporter {
    /// Logs the expensive requests that have ended.
    pub fn log_expensive(&mut self, now: Nanos, ledger: &mut Ledger) {
        for request in ledger.take_expensive() {
            let operation = request.label.as_ref().map_or("other", StoredLabel::operation);
            if let Some(suppressed) = self.throttle.record(now, operation, request.client) {
                tracing::info!("{}", log_line(&request, operation, suppressed));
            }

            if self.expensive.len() == RECENT_REQUESTS_MAX {
                self.expensive.pop_front();
            }
            self.expensive.push_back((now, request));
        }
    }

    /// Advances the report that an operator has requested, if any. Returns true if it is
    /// incomplete.
    pub fn advance(&mut self, now: Nanos, reports: &Exchange<CostReport>, ledger: &Ledger) -> bool {
        let request_id = reports.last_request_id();
        if request_id == self.completed_request_id {
            return false;
        }

        // All rows of a report must cover the same window.
        let accounts = &ledger.accounts;
        if !self.scan.is_running() || self.window != accounts.window() {
            self.scan.restart();
            self.window = accounts.window();
            self.clients.clear();
        }

        let slots = self.scan.advance(accounts.slot_count());
        let next_accounts = slots.filter_map(|slot| accounts.at_slot(slot));
        self.clients.extend(next_accounts.map(|account| ClientCosts::new(account, self.window)));
        if self.scan.is_running() {
            return true;
        }

        reports.publish(request_id, self.take_report(now, ledger));
        self.completed_request_id = request_id;
        false
    }

    fn take_report(&mut self, now: Nanos, ledger: &Ledger) -> CostReport {
        let samples = ledger.samples().map(|sample| SampledRequest {
            client_name: ledger.accounts.get(sample.account).name().clone(),
            label: sample.label.clone(),
            work: sample.work,
        });

        self.expensive.retain(|(ended_at, _)| now.since(*ended_at) < RECENT_REQUEST_AGE_MAX);
        let expensive = self.expensive.iter();
        let expensive =
            expensive.map(|(ended_at, request)| (now.since(*ended_at), request.clone()));

        CostReport {
            window: self.window.length(now),
            clients: take(&mut self.clients),
            samples: samples.collect(),
            expensive: expensive.collect(),
        }
    }
}

/// The line omits the key, because clients that may not read the key may be able to read the log.
fn log_line(request: &ExpensiveRequest, operation: &str, suppressed: u64) -> String {
    let client = &request.client_name;
    let protocol = request.label.as_ref().map_or("unknown", |label| label.space().protocol);
    let work_ms = work_seconds(request.work) * 1e3;
    format!(
        "expensive request: client=\"{client}\" protocol={protocol} operation=\"{operation}\" \
         work_ms={work_ms:.0} suppressed={suppressed}"
    )
}
