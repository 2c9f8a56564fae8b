//! Alias checks, which mirror the health of another service or node. They are computed from the
//! catalog without probing.
//!
//! A target can have any number of checks, and any number of aliases. So a pass over the aliases
//! reads the checks of each target once, in as many turns as that takes, and remembers the few that
//! can determine a result.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use serde_json::Value;

use crate::door::records::parse_fields;
use crate::realm::State;
use crate::realm::records::{CRITICAL, Check, PASSING};
use crate::realm::tables::{TableId, key};

const WARNING: &str = "warning";

/// The work that one turn may do. A byte of a check counts as one unit, and the lookup of a check
/// as `LOOKUP_WORK`.
const WORK_PER_TURN: usize = 256 << 10;
const LOOKUP_WORK: usize = 512;

/// The number of checks that a `Summary` keeps for each status. One of them may be the alias
/// itself, which does not count.
const CANDIDATES_MAX: usize = 2;

/// One pass over the aliases, which evaluates all of them against the same state.
pub struct AliasScan {
    state: Arc<State>,
    /// If ACLs are enabled, an output does not quote the failing check, because readers of the
    /// alias may have no permission to read that check.
    has_acls: bool,
    /// The key of the next alias to evaluate.
    pub next_key: Vec<u8>,
    /// The summaries, by the prefix that their checks have in the table `ChecksByService`.
    summaries: BTreeMap<Vec<u8>, Summary>,
    /// The work done in this turn.
    work: usize,
}

/// The ids of the checks that can determine the result of an alias, among those of one service or
/// of the node itself.
#[derive(Default)]
struct Summary {
    first_critical: Vec<String>,
    last_warning: Vec<String>,
    first_passing: Vec<String>,
    /// The id of the last check that has been read, in lower case.
    last_id: Vec<u8>,
    is_complete: bool,
}

impl Summary {
    fn add(&mut self, check: &Check<'_>) {
        let ids = match check.status {
            CRITICAL => &mut self.first_critical,
            WARNING => &mut self.last_warning,
            _ => &mut self.first_passing,
        };
        if check.status == WARNING && ids.len() == CANDIDATES_MAX {
            ids.remove(0);
        }
        if ids.len() < CANDIDATES_MAX {
            ids.push(check.id.into());
        }
    }
}

fn work_of(check: &Check<'_>) -> usize {
    LOOKUP_WORK
        + check.id.len()
        + check.status.len()
        + check.output.len()
        + check.probe.len()
        + check.body.len()
}

impl AliasScan {
    pub fn new(state: Arc<State>, has_acls: bool) -> AliasScan {
        AliasScan { state, has_acls, next_key: Vec::new(), summaries: BTreeMap::new(), work: 0 }
    }

    pub fn begin_turn(&mut self) {
        self.work = 0;
    }

    /// Returns the worst status among the checks of the aliased node or service, and the output for
    /// the alias check. `alias_key` holds the node and the id of the alias check itself, which is
    /// ignored. Returns `None` if the caller must try again in the next turn.
    pub fn evaluate(
        &mut self,
        (alias_node, alias_id): (&str, &str),
        node: &str,
        service: &str,
    ) -> Option<(&'static str, String)> {
        if self.work >= WORK_PER_TURN {
            return None;
        }
        self.work += LOOKUP_WORK + node.len() + service.len();
        if !service.is_empty() && self.state.service(node, service).is_none() {
            return Some((
                CRITICAL,
                format!("Service {service} could not be found on node {node}"),
            ));
        }

        // If the target is a node, both prefixes are the same.
        let prefixes = [self.summarize(node, "")?, self.summarize(node, service)?];
        let summaries = prefixes.map(|prefix| &self.summaries[&prefix]);
        let is_other = |id: &&String| {
            !(id.eq_ignore_ascii_case(alias_id) && node.eq_ignore_ascii_case(alias_node))
        };
        let critical = summaries.iter().flat_map(|summary| &summary.first_critical).find(is_other);
        let warning = summaries.iter().flat_map(|summary| &summary.last_warning).rfind(is_other);
        let passing = summaries.iter().flat_map(|summary| &summary.first_passing).find(is_other);

        let (status, id) = match (critical, warning, passing) {
            (Some(id), ..) => (CRITICAL, id),
            (None, Some(id), _) => (WARNING, id),
            (None, None, Some(_)) => return Some((PASSING, "All checks passing.".into())),
            (None, None, None) => return Some((PASSING, "No checks found.".into())),
        };
        if self.has_acls {
            return Some((status, format!("Aliased check on node {node} failing")));
        }

        let check = self.state.check(node, id).unwrap_or_default();
        self.work += work_of(&check);
        let body = parse_fields(check.body);
        let name = body.get("Name").and_then(Value::as_str).unwrap_or(check.id);
        Some((status, format!("Aliased check {name:?} failing: {}", check.output)))
    }

    /// Continues the summary of a service's checks, or of the node's own checks if `service` is
    /// empty. Returns the summary's key once it is complete.
    fn summarize(&mut self, node: &str, service: &str) -> Option<Vec<u8>> {
        let prefix = key(&[node, service, ""]);
        let summary = self.summaries.entry(prefix.clone()).or_default();
        if summary.is_complete {
            return Some(prefix);
        }

        let start = [&prefix[..], &summary.last_id].concat();
        let rows = self.state.table(TableId::ChecksByService).ascend(Bound::Excluded(&start));
        for (row_key, _) in rows.take_while(|(row_key, _)| row_key.starts_with(&prefix)) {
            summary.last_id = row_key.to_vec().split_off(prefix.len());
            let check = self
                .state
                .check(node, &String::from_utf8_lossy(&summary.last_id))
                .unwrap_or_default();
            summary.add(&check);

            self.work += node.len() + work_of(&check);
            if self.work >= WORK_PER_TURN {
                return None;
            }
        }
        summary.is_complete = true;
        Some(prefix)
    }
}
