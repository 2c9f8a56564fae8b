//! Measures how servers share their capacity between clients.
//!
//! A server tells clients apart by their addresses, so some connections come from a second address
//! of the load host.

mod heavy;
mod light;
mod surge;

use std::thread;

use heavy::{Dataset, HeavyClient};
use light::{LightClients, LightStats};
pub use surge::run as run_surge;

use super::result::JobResult;
use crate::clock::{MILLI, SECOND};
use crate::load::error::RunError;
use crate::load::pool::ClientProtocol;
use crate::load::record::OpStats;
use crate::plan::Plan;
use crate::results::metrics::{Metrics, round};
use crate::types::HeavyLoad;

/// The time after a change of the load in which nothing is measured.
const RAMP_TIME: u64 = SECOND / 2;

/// A pause after which a server has forgotten its earlier clients.
const REST_TIME: u64 = 5 * SECOND / 2;

/// Runs the light clients alone, then the heavy client alone, and then all of them.
pub fn run_neighbour<T: ClientProtocol>(
    plan: &Plan,
    load: HeavyLoad,
) -> Result<JobResult, RunError> {
    let duration = plan.schedule().secs() * SECOND;
    let dataset = Dataset::create::<T>(plan, load)?;
    let servers = plan.servers().addresses();
    let mut heavy = HeavyClient::<T>::connect(&dataset, servers, plan.clients().conns(), None)?;

    let command_time = heavy.time_of_one_command()?;
    let (quiet, ()) = beside_light_clients::<T, _>(&dataset, duration, || {
        heavy.ctx.pause(RAMP_TIME + duration);
        Ok(())
    })?;
    heavy.ctx.pause(REST_TIME);
    let lone = heavy.run(duration)?;
    let (light, shared) = beside_light_clients::<T, _>(&dataset, duration, || heavy.run(duration))?;

    let quiet = quiet.combined();
    let p99 = |stats: &OpStats| stats.latency.value_at_quantile(0.99) as f64;
    let allowed_p99 = allowed_latency(p99(&quiet) as u64, command_time) as f64;

    let mut metrics = Metrics::default();
    let secs = plan.schedule().secs();
    for (name, stats) in [("quiet", &quiet), ("own", &light.own), ("other", &light.other)] {
        metrics.set(name, Metrics::from_op_stats(stats, secs));
    }
    metrics.set("late_percent", round(light.late_percent));
    metrics.set("command_us", command_time / 1000);
    metrics.set("allowed_p99_us", round(allowed_p99 / 1e3));
    metrics.set("p99_over_allowed", round(p99(&light.own).max(p99(&light.other)) / allowed_p99));

    metrics.set("ops_per_s", round(shared.rate));
    metrics.set("lone_ops_per_s", round(lone.rate));
    metrics.set("shared_over_lone", round(shared.rate / lone.rate));
    metrics.set("neighbour_errors", lone.errors + shared.errors);

    let OpStats { latency, errors, .. } = light.combined();
    metrics.set("errors", errors);
    Ok(JobResult { metrics, latency, problems: Vec::new() })
}

/// Runs the heavy client alone.
pub fn run_heavy<T: ClientProtocol>(plan: &Plan, load: HeavyLoad) -> Result<JobResult, RunError> {
    let dataset = Dataset::create::<T>(plan, load)?;
    let servers = plan.servers().addresses();
    let mut heavy = HeavyClient::<T>::connect(&dataset, servers, plan.clients().conns(), None)?;
    heavy.ctx.pause(REST_TIME);
    let throughput = heavy.run(plan.schedule().secs() * SECOND)?;

    let mut metrics = Metrics::default();
    metrics.set("ops_per_s", round(throughput.rate));
    metrics.set("responses_per_s", round(throughput.response_rate));
    metrics.set("errors", throughput.errors);

    let latency = OpStats::default().latency;
    Ok(JobResult { metrics, latency, problems: Vec::new() })
}

/// The goal for the p99 of a light client.
fn allowed_latency(quiet_p99: u64, command_time: u64) -> u64 {
    let latency = quiet_p99 + 2 * command_time + 15 * MILLI;
    if command_time < 40 * MILLI { latency.min(100 * MILLI) } else { latency }
}

/// Measures the light clients on a thread of their own, while `run_heavy` runs on this one.
fn beside_light_clients<T: ClientProtocol, R>(
    dataset: &Dataset<'_>,
    duration: u64,
    run_heavy: impl FnOnce() -> Result<R, RunError>,
) -> Result<(LightStats, R), RunError> {
    thread::scope(|scope| {
        let light = scope.spawn(|| LightClients::<T>::connect(dataset)?.run(duration));
        let result = run_heavy();
        Ok((light.join().expect("a client does not panic")?, result?))
    })
}

/// Runs two heavy clients at one server. One has a single connection.
pub fn run_shares<T: ClientProtocol>(plan: &Plan, load: HeavyLoad) -> Result<JobResult, RunError> {
    let duration = plan.schedule().secs() * SECOND;
    let dataset = Dataset::create::<T>(plan, load)?;
    let server = &plan.servers().addresses()[..1];

    let run = |connection_count, source, depth| {
        let mut client = HeavyClient::<T>::connect(&dataset, server, connection_count, source)?;
        client.depth = depth;
        client.run(duration)
    };
    let (narrow, wide) = thread::scope(|scope| {
        let narrow = scope.spawn(|| run(1, Some(plan.clients().second_address()), 32));
        let wide = run(plan.clients().conns(), None, 1);
        (narrow.join().expect("a client does not panic"), wide)
    });
    let (narrow, wide) = (narrow?, wide?);

    let mut metrics = Metrics::default();
    metrics.set("ops_per_s", round(narrow.rate + wide.rate));
    metrics.set("one_connection_per_s", round(narrow.rate));
    metrics.set("many_connections_per_s", round(wide.rate));
    metrics
        .set("lesser_over_greater", round(narrow.rate.min(wide.rate) / narrow.rate.max(wide.rate)));
    metrics.set("errors", narrow.errors + wide.errors);

    let latency = OpStats::default().latency;
    Ok(JobResult { metrics, latency, problems: Vec::new() })
}
