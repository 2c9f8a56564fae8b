//! The flags that describe an attack.

use clap::ValueEnum;
use serde::Serialize;

#[derive(clap::Parser, Clone, Debug)]
pub struct AttackArgs {
    /// The kind of attack
    #[arg(long, value_enum)]
    pub kind: AbuseKind,
    /// Number of concurrent attack connections [default: 10 to 10,000, depending on --kind]
    #[arg(long, value_name = "N")]
    pub attack_conns: Option<usize>,
    /// Attack connections opened per second, including replacements for closed ones [default: 10 to
    /// 1,000, depending on --kind]
    #[arg(long, value_name = "N")]
    pub dial_rate: Option<f64>,
    /// Seconds to run only the well-behaved clients, both before and after the attack
    #[arg(long, value_name = "S", default_value_t = 10)]
    pub baseline_secs: u64,
    /// Seconds after the attack during which latencies are not checked
    #[arg(long, value_name = "S", default_value_t = 10)]
    pub settle_secs: u64,
    /// Fail if the p99 latency exceeds its value before the attack by more than this factor
    #[arg(long, value_name = "TIMES", default_value_t = 2.0)]
    pub max_slowdown: f64,
    /// Fail if a server's resident memory grows by more than this
    #[arg(long, value_name = "MB", default_value_t = 256)]
    pub max_growth_mb: u64,
    /// Allow servers on other hosts. Pass it only if they are yours and have no other users
    #[arg(long)]
    pub allow_remote: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum AbuseKind {
    /// Connections that send nothing, half of them after a handshake
    Idle,
    /// Requests that are sent byte by byte, one byte a second
    Slow,
    /// Clients that watch and send requests, but never read
    NoRead,
    /// One malformed frame per connection, half of them after a handshake
    Malformed,
    /// The most expensive valid requests, one after the other on each connection
    Expensive,
    /// Connections that are closed as soon as they are open, half of them after a handshake
    Flood,
}

impl AbuseKind {
    /// Returns the default values of `--attack-conns` and `--dial-rate`.
    pub fn defaults(self) -> (usize, f64) {
        match self {
            AbuseKind::Idle => (10_000, 1000.0),
            AbuseKind::Slow => (1000, 500.0),
            AbuseKind::NoRead => (500, 100.0),
            AbuseKind::Malformed => (500, 500.0),
            AbuseKind::Expensive => (10, 10.0),
            AbuseKind::Flood => (1000, 1000.0),
        }
    }
}
