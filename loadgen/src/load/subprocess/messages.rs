//! The messages between the coordinator and a worker process.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::check::history::HistoryEntry;
use crate::clock::Reading;
use crate::drivers::security::Credentials;
use crate::load::error::RunError;
use crate::load::incidents::Incidents;
use crate::load::recorder::SecondReport;
use crate::plan::Plan;

/// How long the coordinator waits for Kubernetes to start all pods, and a pod for the coordinator.
pub const POD_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Serialize, Deserialize)]
pub struct ChildConfig {
    pub plan: Plan,
    /// `None` for a pod, which has its own copy. Its connection is not encrypted.
    pub credentials: Option<Credentials>,
    pub server_names: Vec<(String, SocketAddr)>,
    pub records_history: bool,
    /// The index of the worker among all workers.
    pub index: usize,
    /// The reading of the worker's monotonic clock at which the coordinator's `Clock` was zero.
    pub epoch: u64,
}

impl ChildConfig {
    /// The indexes of the worker's threads among those of all workers.
    pub fn threads(&self) -> Range<usize> {
        let count = self.plan.clients().threads();
        self.index * count..(self.index + 1) * count
    }
}

#[derive(Serialize, Deserialize)]
pub enum ParentMessage {
    ReadClock,
    Configure(Box<ChildConfig>),
    Continue,
    Begin { warmup_start: u64 },
    Interrupt,
    SendHistory,
}

#[derive(Serialize, Deserialize)]
pub enum ChildMessage {
    Clock(Reading),
    StepDone,
    Failed(RunError),
    SecondReport(SecondReport),
    Ended {
        gaps: Vec<(u64, u64)>,
        #[serde(flatten)]
        incidents: Incidents,
        cpu_us: u64,
        longest_pause: u64,
    },
    /// A part of the history. The last part is empty.
    History(Vec<HistoryEntry>),
}
