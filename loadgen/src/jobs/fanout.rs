//! One key, many watchers, one write a second: measures the time until the last watcher is notified.

use hdrhistogram::Histogram;
use serde_json::Map;

use super::{JobResult, Meter, Party, SESSION_MS, median, millis};
use crate::clock::{MILLI, SECOND};
use crate::cluster::procfs;
use crate::load::crowd::{Ask, Event, Talk};
use crate::load::record::{histogram, record};
use crate::load::run::Trouble;
use crate::plan::Plan;

const SET_PATIENCE: u64 = 60 * SECOND;
/// The pause between setting watches and the write: no answer confirms that a blocking query waits.
const SETTLE: u64 = 300 * MILLI;
const NOTICE_PATIENCE: u64 = 20 * SECOND;

pub fn run<T: Talk>(plan: &Plan) -> Result<JobResult, Trouble> {
    let mut party = Party::<T>::new(plan, SESSION_MS)?;
    let writer = party.invite(1)?;
    let key = format!("{}/fanout", party.make_root(writer)?);
    party.demand(writer, Ask::Make { key: &key, ephemeral: false }, "make the key")?;
    tell(&mut party, writer, Ask::Watch(&key), |_| Ask::Put(&key))
}

/// `change`: the request of each round, which must notify all watchers.
pub(super) fn tell<'a, T: Talk>(
    party: &mut Party<'_, T>,
    writer: usize,
    watch: Ask<'a>,
    change: impl Fn(u64) -> Ask<'a>,
) -> Result<JobResult, Trouble> {
    let plan = party.plan;
    let (began, memory_before) = (party.clock.now(), memory_mb(plan));
    let watchers = party.invite(plan.conns)?;
    let connect_ns = party.clock.now() - began;

    let mut latency = histogram();
    let (mut lasts, mut lost, mut events) = (Vec::new(), 0u64, 0u64);
    let mut figures = Map::new();
    let mut cpu = (0.0, 0.0);
    // At most two rounds are warm-up.
    let rounds = plan.warmup.min(2) + plan.secs;
    for round in 0..rounds {
        if round == 0 || T::ONE_SHOT {
            set_watches(party, watchers, watch)?;
        }
        party.pause(SETTLE);
        if round == 0 && !plan.pids.is_empty() {
            figures
                .insert("watches_mb".into(), crate::results::output::round(memory_mb(plan) - memory_before));
        }
        let counts = round >= plan.warmup.min(2);
        let meter = Meter::start(plan, party.clock);
        let written = party.clock.now();
        let heard = one_write(party, writer, change(round), written, counts.then_some(&mut latency));
        if counts {
            let mut costs = Map::new();
            meter.stop(plan, party.clock, heard.count, &mut costs);
            let of = |name: &str| costs.get(name).and_then(|cost| cost.as_f64()).unwrap_or(0.0);
            cpu.0 += of("server_cpu_us_per_op") * heard.count as f64;
            cpu.1 += of("client_cpu_us_per_op") * heard.count as f64;
            figures.extend(costs);
            lasts.push(heard.last - written);
            lost += plan.clients() as u64 - heard.count;
            events += heard.count;
        }
        let next = written + SECOND;
        let now = party.clock.now();
        party.pause(next.saturating_sub(now));
    }
    figures.remove("server_cpu_percent");
    if events > 0 && !plan.pids.is_empty() {
        figures.insert("server_cpu_us_per_op".into(), crate::results::output::round(cpu.0 / events as f64));
    }
    if events > 0 {
        figures.insert("client_cpu_us_per_op".into(), crate::results::output::round(cpu.1 / events as f64));
    }
    figures.insert("last_ms".into(), millis(median(&mut lasts)));
    figures.insert("last_ms_best".into(), millis(lasts.first().copied().unwrap_or(0)));
    figures.insert("last_ms_worst".into(), millis(lasts.last().copied().unwrap_or(0)));
    figures.insert("writes".into(), lasts.len().into());
    figures.insert("connect_ms".into(), millis(connect_ns));
    figures.insert("errors".into(), lost.into());
    let partial = if lost > 0 { vec![format!("{lost} notifications did not arrive")] } else { Vec::new() };
    Ok(JobResult { figures, latency, partial })
}

/// Resident memory of all servers together.
pub(super) fn memory_mb(plan: &Plan) -> f64 {
    let usages = plan.pids.iter().filter_map(|&pid| procfs::usage(pid));
    usages.map(|usage| usage.rss_kb as f64 / 1024.0).sum()
}

fn set_watches<T: Talk>(party: &mut Party<'_, T>, first: usize, watch: Ask<'_>) -> Result<(), Trouble> {
    let (conns, mut missing) = (party.plan.conns, party.plan.clients());
    for nth in 0..missing {
        party.crowd.ask(first + nth % conns, watch, 1);
    }
    let until = party.clock.now() + SET_PATIENCE;
    let set = party.hear_until(until, |_, heard| match heard.event {
        Event::Done { tag: 1, code: 0, .. } => {
            missing -= 1;
            Ok(missing == 0)
        }
        Event::Done { tag: 1, .. } | Event::Lost => Err(()),
        _ => Ok(false),
    });
    set.map_err(|why| {
        Trouble::Prepare(format!("{missing} watches could not be set: {}", why.unwrap_or("no answer".into())))
    })
}

struct Notices {
    count: u64,
    last: u64,
}

fn one_write<T: Talk>(
    party: &mut Party<'_, T>,
    writer: usize,
    change: Ask<'_>,
    written: u64,
    mut latency: Option<&mut Histogram<u64>>,
) -> Notices {
    let wanted = party.plan.clients() as u64;
    party.crowd.ask(writer, change, 2);
    let mut notices = Notices { count: 0, last: written };
    // The caller counts the watchers that were not notified in time.
    let _ = party.hear_until(written + NOTICE_PATIENCE, |_, heard| {
        if heard.event == Event::Fired {
            notices.count += 1;
            notices.last = heard.now;
            if let Some(latency) = latency.as_deref_mut() {
                record(latency, heard.now - written);
            }
        }
        Ok(notices.count == wanted)
    });
    notices
}
