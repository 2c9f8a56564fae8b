//! Decides from a run's `result.json` whether the run counts, and whether it is repeated.

use serde_json::Value;

use crate::types::Exit;

/// A higher p99 before a fault shows that requests were already queueing.
const P99_BEFORE_FAULT_US_MAX: f64 = 500_000.0;

/// With more late sends, the servers saw another load than the planned one.
pub const LATE_PERCENT_MAX: f64 = 25.0;

/// The reason why a run does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flaw {
    Failed,
    Inconsistent,
    Partial,
    Behind,
    Interrupted,
    Invalid,
    Disturbed,
    /// The run is invalid only for late sends. It counts for the figures that these cannot move.
    Late,
}

impl Flaw {
    pub fn name(self) -> &'static str {
        match self {
            Flaw::Failed => "failed",
            Flaw::Inconsistent => "inconsistent",
            Flaw::Partial => "partial",
            Flaw::Behind => "behind",
            Flaw::Interrupted => "interrupted",
            Flaw::Invalid => "invalid",
            Flaw::Disturbed => "disturbed",
            Flaw::Late => "late",
        }
    }

    /// Whether the system itself may have caused the flaw. Its other rounds then do not count
    /// either, because dropping only its bad rounds would favour it.
    pub fn disqualifies(self) -> bool {
        self <= Flaw::Behind
    }

    /// Returns the flaw of a run, with the run's own explanation.
    pub fn of(result: &Value) -> Option<(Flaw, &str)> {
        let reason = |flaw, pointer| Some((flaw, result.pointer(pointer)?.as_str()?));

        if result["check"]["passed"] == false {
            return Some((Flaw::Inconsistent, "the history failed its check"));
        }
        let mut partial_reasons = result["partial"].as_array().into_iter().flatten();
        if partial_reasons
            .any(|text| text.as_str().is_some_and(|text| text.contains("interrupted")))
        {
            return Some((Flaw::Interrupted, "the user ended the run"));
        }

        // The operations that a fault costs are the result of its run, provided that the system
        // kept up until the fault.
        let kept_up =
            result["p99_before_us"].as_f64().is_some_and(|us| us <= P99_BEFORE_FAULT_US_MAX);
        reason(Flaw::Partial, "/partial/0")
            .or(reason(Flaw::Invalid, "/invalid/0").filter(|_| !is_only_late(result)))
            .or(reason(Flaw::Behind, "/behind/0").filter(|_| !kept_up))
            .or(reason(Flaw::Disturbed, "/machine/disturbed"))
            .or(reason(Flaw::Late, "/invalid/0"))
    }
}

/// A ladder's step that has met the objective in spite of late sends proves a lower bound.
fn is_only_late(result: &Value) -> bool {
    let mut reasons = result["invalid"].as_array().into_iter().flatten();
    let is_late = |reason: &Value| reason.as_str().is_some_and(|text| text.contains(" late"));
    let has_few =
        result["late_percent"].as_f64().is_some_and(|percent| percent <= LATE_PERCENT_MAX);
    has_few && reasons.all(is_late) || result["within_per_s"].as_f64().is_some()
}

/// Why the machine has disturbed a run, unless a repeat could hide a fault of the servers.
pub fn harmless_disturbance(result: &Value) -> Option<&str> {
    let has_servers_failed =
        result["errors"] != 0 || result["machine"]["server_stall_ms"].is_number();
    let has_fault = result["plan"]["fault"].is_object();
    result["machine"]["disturbed"].as_str().filter(|_| !has_servers_failed && !has_fault)
}

/// What an attempt means in a suite with `attempts`. Neither the system's name nor a measured figure
/// affects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    Valid,
    /// The client has spoiled the run, so it is repeated.
    Spoiled,
    /// The machine has stood still, so the run is repeated. It still shows what the load costs.
    Disturbed,
    /// The system has failed. That is a result, so the run is not repeated.
    Failed(Flaw),
}

impl Attempt {
    pub fn of(result: &Value) -> Attempt {
        let is_invalid = result["invalid"][0].is_string() || result["exit"] == Exit::Invalid as u8;
        match Flaw::of(result) {
            Some((flaw, _)) if flaw.disqualifies() => Attempt::Failed(flaw),
            _ if is_invalid => Attempt::Spoiled,
            _ if harmless_disturbance(result).is_some() => Attempt::Disturbed,
            _ => Attempt::Valid,
        }
    }

    pub fn is_repeated(self) -> bool {
        matches!(self, Attempt::Spoiled | Attempt::Disturbed)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_client_and_the_machine_cause_a_repeat() {
        let late = "1 % of the sends were more than 1 ms late";
        let stalled = json!({ "disturbed": "paused", "server_stall_ms": 80 });
        for (mut result, attempt) in [
            (json!({}), Attempt::Valid),
            (json!({ "invalid": [late], "late_percent": 1 }), Attempt::Spoiled),
            (json!({ "machine": { "disturbed": "paused" } }), Attempt::Disturbed),
            (json!({ "machine": stalled }), Attempt::Valid),
            (json!({ "machine": stalled, "invalid": [late] }), Attempt::Spoiled),
            (json!({ "behind": ["slow"] }), Attempt::Failed(Flaw::Behind)),
            (json!({ "partial": ["dead"], "invalid": [late] }), Attempt::Failed(Flaw::Partial)),
        ] {
            result["errors"] = json!(0);
            assert_eq!(Attempt::of(&result), attempt, "{result}");
        }
    }
}
