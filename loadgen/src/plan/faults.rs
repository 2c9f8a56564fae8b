//! The fault that a run injects, and the commands that act on the servers.

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

use crate::plan::args::FaultArgs;
use crate::types::{FaultKind, Role};

const PAUSE_SECS_MAX: f64 = 86_400.0;

/// A fault to inject into the servers during the measurement window.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Fault {
    pub kind: Option<FaultKind>,
    #[serde(default)]
    pub role: Role,
    /// The time of the injection, in seconds since the start of the window.
    #[serde(rename = "at")]
    pub at_secs: f64,
    pub pause_secs: f64,
    pub command: Option<String>,
}

/// If there is a fault, it begins within the window and has a kind or a command. If it needs a
/// restart, loadgen knows the nodes and how to start them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Faults {
    fault: Option<Fault>,
    #[serde(rename = "default_fault")]
    default_kind: Option<FaultKind>,
    #[serde(skip)]
    restart_cmd: Option<String>,
    #[serde(skip)]
    snapshot_cmd: Option<String>,
}

impl Faults {
    /// Notes the workload's default fault. Only `schedule` makes a run inject it.
    pub(super) fn with_default(default_kind: Option<FaultKind>) -> Faults {
        Faults { default_kind, ..Faults::default() }
    }

    /// Schedules the fault of the command line or else the default, in a window of `secs` seconds.
    pub(super) fn schedule(
        &mut self,
        args: &FaultArgs,
        secs: u64,
        node_count: usize,
        can_restart: bool,
    ) -> Result<()> {
        let requested_fault = requested_fault(args, secs, node_count)?;

        let kind = requested_fault.as_ref().and_then(|fault| fault.kind).or(self.default_kind);
        let nodes_min = if kind == Some(FaultKind::FollowerOutage) { 2 } else { 1 };
        if kind.is_some_and(FaultKind::needs_restart) && (node_count < nodes_min || !can_restart) {
            bail!("this fault needs --cluster with several nodes, and --restart-cmd");
        }

        let default_fault = self.default_kind.map(|kind| Fault {
            kind: Some(kind),
            role: Role::Leader,
            at_secs: secs as f64 / 10.0,
            pause_secs: args.pause_secs,
            command: None,
        });
        self.fault = requested_fault.or(default_fault);
        self.restart_cmd = args.restart_cmd.clone();
        self.snapshot_cmd = args.snapshot_cmd.clone();
        Ok(())
    }

    pub fn fault(&self) -> Option<&Fault> {
        self.fault.as_ref()
    }

    /// The workload's default fault. A fault on the command line overrides it.
    pub fn default_kind(&self) -> Option<FaultKind> {
        self.default_kind
    }

    pub fn restarts_servers(&self) -> bool {
        self.fault().and_then(|fault| fault.kind).is_some_and(FaultKind::needs_restart)
    }

    pub fn restart_cmd(&self) -> Option<&str> {
        self.restart_cmd.as_deref()
    }

    pub fn snapshot_cmd(&self) -> Option<&str> {
        self.snapshot_cmd.as_deref()
    }
}

fn requested_fault(args: &FaultArgs, secs: u64, node_count: usize) -> Result<Option<Fault>> {
    let &FaultArgs { fault: kind, fault_on: role, pause_secs, .. } = args;
    if !(0.0..=PAUSE_SECS_MAX).contains(&pause_secs) {
        bail!("--pause-secs {pause_secs} is not between 0 and a day");
    }

    let Some(at_secs) = args.fault_at else { return Ok(None) };
    if kind.is_none() && args.fault_cmd.is_none() {
        bail!("--fault-at needs --fault or --fault-cmd");
    }
    if at_secs < 0.0 || at_secs >= secs as f64 {
        bail!("--fault-at {at_secs} lies outside of the window of {secs} s");
    }
    if kind.is_some() && node_count == 0 {
        bail!("--fault needs the pids from --cluster; otherwise use --fault-cmd");
    }
    if role == Role::Follower && !kind.is_some_and(FaultKind::can_hit_any_server) {
        bail!("this fault chooses its servers itself; remove --fault-on");
    }

    Ok(Some(Fault { kind, role, at_secs, pause_secs, command: args.fault_cmd.clone() }))
}
