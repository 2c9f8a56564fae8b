//! `--repeatable`: how the machines behaved in a window, and which delays they caused.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, Result};

use crate::clock::periods::{Periods, length};
use crate::clock::{Clock, MILLI};
use crate::hosts::Host;
use crate::hosts::inventory::LoadHosts;
use crate::hosts::pause_probe::{MachineEvents, PauseProbe};
use crate::load::aggregator::OpSummary;
use crate::load::delays::{Delay, Delays};
use crate::load::recorder::STALL_THRESHOLD;
use crate::plan::Plan;

/// Pauses disturb an open loop if they fill more than this share of it, and can thus set its p99.9.
const PAUSED_SHARE_MAX: f64 = 0.001;
/// A free page report is harmless unless it stops a disk or a CPU for this long.
const REPORT_STALL_MIN: u64 = 3 * MILLI;

/// A stall is this many times as long as the slowest operation of a typical second.
const STALL_FACTOR: u64 = 3;

#[derive(Debug, Default)]
pub struct Conditions {
    /// The time for which all CPUs of some machine stood still.
    pub paused_time: u64,
    pub longest_pause: u64,
    /// The number of periods in which some machine returned free memory to its hypervisor.
    pub free_page_reports: usize,
    /// The sends that were late because a CPU of a load host stood still.
    pub late_sends: u64,
    /// The longest time for which an operation stalled while the machines worked.
    pub server_stall: Option<u64>,
    /// Why the window does not represent an undisturbed machine.
    pub disturbance: Option<String>,
    pub probe_error: Option<String>,
}

/// A probe on each machine of a run.
pub struct Probes(Vec<MachineProbe>);

struct MachineProbe {
    host: Arc<Host>,
    generates_load: bool,
    probe: PauseProbe,
}

impl Probes {
    pub fn start(plan: &Plan, clock: Clock) -> Result<Probes> {
        let load_hosts = match plan.clients().hosts() {
            LoadHosts::Listed(hosts) => hosts.clone(),
            LoadHosts::Local | LoadHosts::Pods(_) => vec![Host::local()],
        };
        let server_hosts = plan.servers().processes().iter().map(|process| process.host.clone());

        // A load host replaces the entry of a server on the same machine.
        let mut machines = BTreeMap::new();
        for (host, generates_load) in server_hosts
            .map(|host| (host, false))
            .chain(load_hosts.into_iter().map(|host| (host, true)))
        {
            machines.insert(host.facts.boot_id.clone(), (host, generates_load));
        }

        let start = |(host, generates_load): (Arc<Host>, bool)| {
            let probe = PauseProbe::start(&host, clock)?;
            Ok(MachineProbe { host, generates_load, probe })
        };
        Ok(Probes(machines.into_values().map(start).collect::<Result<_>>()?))
    }

    pub fn stop(self) -> Evidence {
        let mut evidence = Evidence::default();
        for MachineProbe { host, generates_load, probe } in self.0 {
            match probe.stop().with_context(|| format!("on {}", host.name)) {
                Ok(events) => evidence.add(events, generates_load),
                Err(error) => evidence.error = Some(format!("{error:#}")),
            }
        }
        evidence
    }
}

/// The events of all machines.
#[derive(Default)]
pub struct Evidence {
    pauses: Periods,
    client_pauses: Periods,
    free_page_reports: Periods,
    /// The stalls of a disk that coincide with a free page report of its machine. A server may
    /// have caused any other stall of a disk.
    report_stalls: Periods,
    /// The pauses of single CPUs that coincide with a free page report of their machine.
    report_pauses: Periods,
    error: Option<String>,
}

impl Evidence {
    fn add(&mut self, events: MachineEvents, generates_load: bool) {
        self.pauses = self.pauses.union(&events.pauses);
        self.free_page_reports = self.free_page_reports.union(&events.free_page_reports);
        let meets_report =
            |stall: &Range<u64>| events.free_page_reports.time_within(stall.clone()) > 0;
        let report_stalls = events.disk_stalls.iter().filter(meets_report).collect();
        self.report_stalls = self.report_stalls.union(&report_stalls);
        let report_pauses = events.cpu_pauses.iter().filter(meets_report).collect();
        self.report_pauses = self.report_pauses.union(&report_pauses);

        if generates_load {
            self.client_pauses = self.client_pauses.union(&events.cpu_pauses);
        }
        self.error = self.error.take().or(events.error);
    }

    pub fn judge(self, plan: &Plan, window: &Range<u64>, ops: &OpSummary) -> Conditions {
        let pauses = Vec::from_iter(self.pauses.within(window.clone()).map(|pause| length(&pause)));
        let paused_time = pauses.iter().sum();
        let free_page_reports = self.free_page_reports.within(window.clone()).count();

        // A closed loop keeps the CPUs busy, so a host with a CPU quota always pauses it.
        let is_paused = plan.schedule().is_open_loop()
            && paused_time as f64 > PAUSED_SHARE_MAX * length(window) as f64;
        let disturbance = match self.longest_report_stall(window) {
            Some(time) => Some(format!(
                "a disk or a CPU stood still for {} ms while the kernel returned free memory to \
                 the hypervisor",
                time / MILLI
            )),
            None => {
                is_paused.then(|| format!("the machine stood still for {} ms", paused_time / MILLI))
            }
        };

        Conditions {
            paused_time,
            longest_pause: pauses.into_iter().max().unwrap_or(0),
            free_page_reports,
            late_sends: self.explained_late_sends(&ops.total().send_delays),
            server_stall: self.longest_server_stall(&ops.total().op_delays, usual_max_latency(ops)),
            disturbance,
            probe_error: self.error,
        }
    }

    fn longest_report_stall(&self, window: &Range<u64>) -> Option<u64> {
        let stalls = self.report_stalls.union(&self.report_pauses);
        let longest = stalls.within(window.clone()).map(|stall| length(&stall)).max();
        longest.filter(|time| *time >= REPORT_STALL_MIN)
    }

    fn explained_late_sends(&self, delays: &Delays) -> u64 {
        let explained = delays.iter().filter(|delay| explains(&self.client_pauses, delay));
        explained.map(|delay| delay.count).sum()
    }

    fn longest_server_stall(&self, delays: &Delays, usual_max_latency: u64) -> Option<u64> {
        let disturbances = self.pauses.union(&self.report_stalls);
        let unexplained_time = |Delay { longest_wait, .. }: &Delay| {
            length(longest_wait) - disturbances.time_within(longest_wait.clone())
        };
        let longest = delays.iter().map(unexplained_time).max();
        longest.filter(|time| *time > STALL_THRESHOLD.max(STALL_FACTOR * usual_max_latency))
    }
}

/// Whether the periods cover a third of the delay. The backlog after a pause takes time, too.
fn explains(periods: &Periods, Delay { longest_wait, .. }: &Delay) -> bool {
    3 * periods.time_within(longest_wait.clone()) >= length(longest_wait)
}

/// The lower median of the seconds' highest latencies.
fn usual_max_latency(ops: &OpSummary) -> u64 {
    let mut latencies = Vec::from_iter(ops.seconds().iter().map(|second| second.max_ns));
    latencies.sort_unstable();
    latencies.get(latencies.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(waits: impl IntoIterator<Item = Range<u64>>) -> Delays {
        let mut delays = Delays::default();
        waits.into_iter().for_each(|wait| delays.add(wait));
        delays
    }

    fn in_millis(periods: &[(u64, u64)]) -> impl Iterator<Item = Range<u64>> {
        periods.iter().map(|(start, end)| start * MILLI..end * MILLI)
    }

    /// The server's stall in ms, if a typical second has no operation above `usual_ms`.
    fn stall_ms(waits: &[(u64, u64)], usual_ms: u64) -> Option<u64> {
        let events = MachineEvents {
            pauses: in_millis(&[(100, 200)]).collect(),
            free_page_reports: in_millis(&[(1100, 1220), (2000, 2120)]).collect(),
            disk_stalls: in_millis(&[(900, 1200), (3000, 3100)]).collect(),
            ..MachineEvents::default()
        };
        let mut evidence = Evidence::default();
        evidence.add(events, true);

        let stall = evidence.longest_server_stall(&delays(in_millis(waits)), usual_ms * MILLI);
        stall.map(|time| time / MILLI)
    }

    #[test]
    fn the_machine_explains_its_own_stalls_and_their_backlog() {
        assert_eq!(stall_ms(&[(98, 205), (150, 213), (190, 221), (200, 229)], 5), None);
        assert_eq!(stall_ms(&[(899, 1203)], 5), None, "a report has stalled the disk");
        assert_eq!(stall_ms(&[(300, 350)], 20), None, "this server is always slow");
    }

    #[test]
    fn a_disturbance_does_not_hide_a_stall_of_the_server() {
        assert_eq!(stall_ms(&[(300, 350)], 5), Some(50));
        assert_eq!(stall_ms(&[(100, 250)], 5), Some(50), "it prolongs a pause");
        assert_eq!(stall_ms(&[(100, 201), (190, 250)], 5), Some(50), "it follows a pause");
        assert_eq!(stall_ms(&[(2010, 2060)], 5), Some(50), "the report has stalled no disk");
        assert_eq!(stall_ms(&[(3000, 3100)], 5), Some(100), "the disk stalls without a report");
    }

    #[test]
    fn a_report_disturbs_a_window_only_if_it_stops_a_disk_or_a_cpu() {
        let stall_ms = |disk_stalls: &[(u64, u64)], cpu_pauses: &[(u64, u64)]| {
            let events = MachineEvents {
                free_page_reports: in_millis(&[(100, 220), (2000, 2120)]).collect(),
                disk_stalls: in_millis(disk_stalls).collect(),
                cpu_pauses: in_millis(cpu_pauses).collect(),
                ..MachineEvents::default()
            };
            let mut evidence = Evidence::default();
            evidence.add(events, false);
            evidence.longest_report_stall(&(0..1000 * MILLI)).map(|time| time / MILLI)
        };

        assert_eq!(stall_ms(&[(50, 200)], &[]), Some(150));
        assert_eq!(stall_ms(&[], &[(200, 204)]), Some(4));
        assert_eq!(stall_ms(&[], &[(200, 201)]), None, "a short delay is usual");
        assert_eq!(stall_ms(&[(500, 600)], &[(700, 800)]), None, "there is no report then");
        assert_eq!(stall_ms(&[(2000, 2100)], &[]), None, "the window has ended");
    }

    #[test]
    fn only_a_pause_of_a_load_host_excuses_late_sends() {
        let events = |pauses: [Range<u64>; 2]| MachineEvents {
            cpu_pauses: Periods::from_iter(pauses),
            ..MachineEvents::default()
        };
        let mut evidence = Evidence::default();
        evidence.add(events([10..20, 90..99]), true);
        evidence.add(events([50..60, 70..80]), false);

        let late_sends = delays([10..21, 12..21, 18..22, 30..40, 50..60]);
        assert_eq!(evidence.explained_late_sends(&late_sends), 3);
    }
}
