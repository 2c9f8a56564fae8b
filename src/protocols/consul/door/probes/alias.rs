//! Alias checks, which mirror the health of another service or node. They are computed from the
//! catalog without probing.
//!
//! A target can have any number of checks, and any number of aliases. So a pass over the aliases
//! reads the checks of each target once, in as many turns as that takes, and remembers the few that
//! can determine a result.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use quorate_base::meter::Meter;
use quorate_tables::access::{Cursor, ReadError};
use serde_json::Value;

use super::plan::alias_target;
use crate::door::cursor::StepLimit;
use crate::door::records::parse_fields;
use crate::realm::records::{CRITICAL, Check, PASSING};
use crate::realm::tables::{TableId, key};
use crate::realm::{Reader, State};

const WARNING: &str = "warning";

/// The maximum size of an alias's output. It quotes another check, and a small request can register
/// thousands of aliases.
const OUTPUT_MAX: usize = 256;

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
    pub next_key: Arc<[u8]>,
    /// The summaries, by the prefix that their checks have in the table `ChecksByService`.
    summaries: BTreeMap<Vec<u8>, Summary>,
    /// The output of the aliases that each check makes fail, by the check's key.
    outputs: BTreeMap<Vec<u8>, String>,
    /// The work of the pass so far.
    pub work: usize,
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

fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(OUTPUT_MAX)]
}

impl AliasScan {
    pub fn new(state: Arc<State>, has_acls: bool) -> AliasScan {
        AliasScan {
            state,
            has_acls,
            next_key: Arc::default(),
            summaries: BTreeMap::new(),
            outputs: BTreeMap::new(),
            work: 0,
        }
    }

    /// Returns the worst status among the checks of the aliased node or service, and the output for
    /// the alias check `alias_id` of `alias_node`.
    pub fn evaluate(&mut self, alias_node: &str, alias_id: &str, meter: &Meter) -> Evaluation {
        let state = self.state.clone();
        let state = state.read(meter);
        let alias = state.check(alias_node, alias_id).filter(|alias| !alias.probe.is_empty());
        let target = alias.map(|alias| alias_target(alias.probe, alias_node, meter));
        let Some(Ok((node, service))) = target else { return Evaluation::Skipped };

        match self.find_result(state, (alias_node, alias_id), &node, &service) {
            Ok(Some((status, output))) => Evaluation::Done(status, truncate(&output).into()),
            Ok(None) => Evaluation::Pending,
            Err(_) => Evaluation::Skipped,
        }
    }

    /// Returns `None` if a summary is incomplete. The alias check itself does not count.
    fn find_result(
        &mut self,
        state: Reader<'_>,
        (alias_node, alias_id): (&str, &str),
        node: &str,
        service: &str,
    ) -> Result<Option<(&'static str, String)>, ReadError> {
        // If the target is a node, both prefixes are the same.
        let prefixes = ["", service].map(|service| key(&[node, service, ""]));
        let service_key = key(&[node, service]);
        if !service.is_empty()
            && !state.table(TableId::Services).contains(&service_key, state.meter())
        {
            let output = format!("Service {service} could not be found on node {node}");
            return Ok(Some((CRITICAL, output)));
        }
        // Each turn parses the alias again, so it must do at least as much other work.
        let mut limit = StepLimit::new(state, usize::MAX);
        for prefix in &prefixes {
            if !self.summarize(state, node, prefix, &mut limit)? {
                return Ok(None);
            }
        }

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
            (None, None, Some(_)) => return Ok(Some((PASSING, "All checks passing.".into()))),
            (None, None, None) => return Ok(Some((PASSING, "No checks found.".into()))),
        };
        if self.has_acls {
            return Ok(Some((status, format!("Aliased check on node {node} failing"))));
        }

        let output = self.outputs.entry(key(&[node, id])).or_insert_with(|| quote(state, node, id));
        Ok(Some((status, output.clone())))
    }

    /// Continues the summary of the checks with this prefix in `ChecksByService`. Returns true once
    /// it is complete.
    fn summarize(
        &mut self,
        state: Reader<'_>,
        node: &str,
        prefix: &[u8],
        limit: &mut StepLimit<'_>,
    ) -> Result<bool, ReadError> {
        let summary = self.summaries.entry(prefix.into()).or_default();
        if summary.is_complete {
            return Ok(true);
        }

        let start = [prefix, &summary.last_id].concat();
        let mut rows =
            state.scan_from(TableId::ChecksByService, prefix.into(), Bound::Excluded(&start))?;
        while let Some((mut row_key, _)) = rows.try_next()? {
            if limit.is_reached(0) {
                return Ok(false);
            }

            summary.last_id = row_key.split_off(prefix.len());
            let check = state.check_head(node, &String::from_utf8_lossy(&summary.last_id));
            summary.add(&check.unwrap_or_default());
        }
        summary.is_complete = true;
        Ok(true)
    }
}

/// The result of `AliasScan::evaluate`.
pub enum Evaluation {
    Done(&'static str, String),
    /// The caller must try again in the next turn.
    Pending,
    /// The check is no longer an alias, or parsing its definition takes most of a turn.
    Skipped,
}

/// The output of an alias that fails because of this check.
fn quote(state: Reader<'_>, node: &str, id: &str) -> String {
    let check = state.check(node, id).unwrap_or_default();
    let body = parse_fields(check.body, state.meter()).unwrap_or_default();
    let name = body.get("Name").and_then(Value::as_str).unwrap_or(check.id);
    truncate(&format!("Aliased check {:?} failing: {}", truncate(name), truncate(check.output)))
        .into()
}
