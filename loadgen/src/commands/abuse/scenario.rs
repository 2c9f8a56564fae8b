//! The validated arguments of `loadgen abuse`.

use anyhow::{Result, bail};

use super::args::AttackArgs;
use super::attacker::{self, AttackConfig};
use crate::plan::Plan;
use crate::plan::args::{LoadArgs, Phase, TargetArgs};

const CONNECTIONS_MAX: usize = 100_000;
const DIAL_RATE_MAX: f64 = 100_000.0;
const SECS_MAX: u64 = 3600;

pub struct Scenario {
    pub config: AttackConfig,
    /// The load of the well-behaved clients.
    pub plan: Plan,
    pub max_slowdown: f64,
    pub max_growth_mb: u64,
}

impl Scenario {
    pub fn from_args(args: &AttackArgs, target: &TargetArgs, load: &LoadArgs) -> Result<Scenario> {
        let (connections, dial_rate) = args.kind.defaults();
        let connections = args.attack_conns.unwrap_or(connections);
        let dial_rate = args.dial_rate.unwrap_or(dial_rate);
        if connections == 0 || connections > CONNECTIONS_MAX {
            bail!("--attack-conns {connections} is not between 1 and {CONNECTIONS_MAX}");
        }
        if !(0.1..=DIAL_RATE_MAX).contains(&dial_rate) {
            bail!("--dial-rate {dial_rate} is not between 0.1 and {DIAL_RATE_MAX}");
        }

        let plan = Plan::from_args(target, &with_phases(load, args)?)?.choose_servers()?;
        if plan.job().is_some() || plan.faults().default_kind().is_some() {
            bail!("this workload is scripted; choose a plain read/write workload");
        }
        if plan.mix().is_some() {
            bail!("the attacks do not know the keys of a workload file; choose a plain workload");
        }
        if !args.allow_remote
            && let Some(server) =
                plan.servers().addresses().iter().find(|server| !server.ip().is_loopback())
        {
            bail!(
                "{server} is not on this machine; if it is your own server and may be disrupted, \
                 pass --allow-remote"
            );
        }

        attacker::raise_file_limit(connections + plan.clients().conns())?;
        let config = AttackConfig::new(args.kind, connections, dial_rate, &plan);
        let &AttackArgs { max_slowdown, max_growth_mb, .. } = args;
        Ok(Scenario { config, plan, max_slowdown, max_growth_mb })
    }
}

/// Replaces the rate of `load` by four phases at that rate: before the attack, during it, while the
/// servers settle, and afterwards.
fn with_phases(load: &LoadArgs, args: &AttackArgs) -> Result<LoadArgs> {
    if !load.phases.is_empty() || load.rate <= 0.0 {
        bail!(
            "well-behaved clients need a single --rate, because the run has its own phases: \
             before, during and after the abuse"
        );
    }

    let durations = [args.baseline_secs, load.secs, args.settle_secs, args.baseline_secs];
    if durations.contains(&0) || load.secs > SECS_MAX {
        bail!("--secs must be 1 to {SECS_MAX}, --baseline-secs and --settle-secs at least 1");
    }

    let phases = durations.map(|secs| Phase { secs, rate: load.rate }).into();
    Ok(LoadArgs { phases, rate: 0.0, ..load.clone() })
}
