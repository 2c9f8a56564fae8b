//! The figures of `result.json` on which conclusions can rest.

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Figure {
    OpsPerS,
    P50Us,
    P99Us,
    P99DuringUs,
    MaxGapMs,
    ServerCpuUsPerOp,
    RssMbPerNode,
    DiskBytesPerOp,
}

impl Figure {
    pub fn heading(self) -> String {
        let name = match self {
            Figure::OpsPerS => return "operations/s".into(),
            Figure::P50Us => "median",
            Figure::P99Us => "p99",
            Figure::P99DuringUs => "p99 during the fault",
            Figure::MaxGapMs => "longest gap between writes",
            Figure::ServerCpuUsPerOp => "CPU time per operation",
            Figure::RssMbPerNode => "memory per node",
            Figure::DiskBytesPerOp => "disk writes per operation",
        };
        format!("{name}, {}", self.unit())
    }

    pub fn unit(self) -> &'static str {
        match self {
            Figure::OpsPerS => "/s",
            Figure::P50Us | Figure::P99Us | Figure::P99DuringUs | Figure::MaxGapMs => "ms",
            Figure::ServerCpuUsPerOp => "µs",
            Figure::RssMbPerNode => "MB",
            Figure::DiskBytesPerOp => "kB",
        }
    }

    /// The figure's value in a run's result, in its unit.
    pub fn value(self, result: &Value) -> Option<f64> {
        let divisor = match self {
            Figure::P50Us | Figure::P99Us | Figure::P99DuringUs | Figure::DiskBytesPerOp => 1e3,
            _ => 1.0,
        };
        let field = serde_json::to_value(self).ok()?;
        Some(result[field.as_str()?].as_f64()? / divisor)
    }

    /// Whether pauses of the machine can hardly move the figure.
    pub fn is_cost(self) -> bool {
        matches!(self, Figure::ServerCpuUsPerOp | Figure::RssMbPerNode | Figure::DiskBytesPerOp)
    }

    pub fn is_better(self, first: f64, second: f64) -> bool {
        if self == Figure::OpsPerS { first > second } else { first < second }
    }
}
