//! The limits of a transaction that writes. Every member executes such a transaction while other
//! writes wait, so a small request must not cause much work or a large reply.

use quorate_api::{ApplyContext, WorkLimits};
use quorate_tables::access::{AlwaysOk, Cursor, Required};

use super::State;
use super::execution::OpError;
use super::ops::{Op, OpResult, Verb};
use super::permissions::Authorizer;
use super::rules::Resource;
use super::tables::{TableId, key};

/// The maximum number of keys that one `get-tree` may return.
pub const TREE_KEYS_MAX: usize = 1_000;
/// The maximum number of keys that the `get-tree` operations of one transaction may visit in total,
/// including keys that the caller may not read.
const VISITED_KEYS_MAX: usize = 10_000;
const RESULT_BYTES_MAX: usize = 4 << 20;
/// The maximum number of cascading steps (see `execution::Step`) that may precede a transaction's
/// last operation. A later failure would have to undo them all.
const CASCADE_STEPS_MAX: usize = 10_000;

/// Visiting this many keys takes about as long as one step of a command. So does copying
/// `BYTES_PER_STEP` bytes.
const VISITS_PER_STEP: usize = 16;
const BYTES_PER_STEP: usize = 4 << 10;

/// The resources that a command has used so far.
#[derive(Default)]
pub(super) struct Usage {
    /// Whether the cluster's feature level enforces the limits of this module. If not, only
    /// `TREE_KEYS_MAX` can fail a transaction.
    pub is_enforced: bool,
    pub limits: WorkLimits,
    visits: usize,
    cascade_steps: usize,
    dropped_bytes: usize,
}

impl Usage {
    pub fn new(ctx: &ApplyContext) -> Usage {
        Usage {
            is_enforced: ctx.level >= quorate_api::level::LIMITS_LEVEL,
            limits: ctx.limits,
            ..Usage::default()
        }
    }

    /// The cost of the command's reads so far, converted to a number of steps. `results` holds the
    /// results that have not been dropped.
    pub fn steps(&self, results: &[u8]) -> usize {
        self.visits / VISITS_PER_STEP + (self.dropped_bytes + results.len()) / BYTES_PER_STEP
    }

    pub fn has_dropped_results(&self) -> bool {
        self.dropped_bytes > 0
    }

    /// Drops the results if they exceed `RESULT_BYTES_MAX`. If the limits are enforced, the
    /// operation also fails.
    pub fn check_results(&mut self, results: &mut Vec<u8>) -> Result<(), OpError> {
        if results.len() <= RESULT_BYTES_MAX {
            return Ok(());
        }
        self.dropped_bytes += std::mem::take(results).len();
        if !self.is_enforced {
            return Ok(());
        }
        Err(format!(
            "a transaction that writes returns at most {RESULT_BYTES_MAX} bytes of results; use a \
             read-only one"
        ))
    }

    /// Counts the cascading steps of an operation that is not the transaction's last. Fails if
    /// their total exceeds `CASCADE_STEPS_MAX`.
    pub fn add_cascade(&mut self, steps: usize) -> Result<(), OpError> {
        self.cascade_steps += steps;
        let steps_max = self.limits.cap(CASCADE_STEPS_MAX as u32) as usize;
        if !self.is_enforced || self.cascade_steps <= steps_max {
            return Ok(());
        }
        let flag = if steps_max < CASCADE_STEPS_MAX { " (--max-atomic-records)" } else { "" };
        Err(format!(
            "only the last operation of a transaction may affect more than {steps_max} \
             records{flag}; move this one to the end, or send it alone"
        ))
    }

    /// Fails if an operation, or the end of the session that it locks a key for, would exceed the
    /// `WorkLimits`.
    pub fn check_atomic_limit(
        &self,
        state: &State,
        op: &Op<'_>,
        access: Required,
    ) -> Result<(), OpError> {
        let session_count =
            |node| state.table(TableId::SessionBindings).count_prefix(&key(&[node, "", ""]));
        let record_count = || match *op {
            Op::Key(Verb::DeleteTree, prefix, _) => {
                state.keys().count_prefix(prefix, access).always_ok()
            }
            Op::Key(Verb::Lock, key, entry) => {
                let locks = state.table(TableId::SessionLocks);
                let session = entry.session.unwrap_or_default();
                if locks.contains(&[&session[..], key].concat()) {
                    0
                } else {
                    // One failed check can end all sessions of a node, so they share the limit.
                    (locks.count_prefix(&session) + 1)
                        * state.session(&session).map_or(1, |session| session_count(session.node))
                }
            }
            Op::CreateSession(_, session) => session_count(session.node) + 1,
            Op::Node(Verb::Delete | Verb::DeleteCas, node) => {
                let tables = [TableId::Services, TableId::Checks, TableId::SessionBindings];
                tables
                    .map(|table| state.table(table).count_prefix(&key(&[node.name, ""])))
                    .iter()
                    .sum()
            }
            _ => 0,
        };
        if !self.limits.is_exceeded_by(record_count) {
            return Ok(());
        }
        let max = self.limits.atomic_records_max;
        Err(format!(
            "a request, or the sessions of a node, may affect at most {max} records \
             (--max-atomic-records); split it"
        ))
    }

    /// Appends the entries whose keys start with `prefix` to `results`, except those that the
    /// caller may not read.
    pub fn read_tree(
        &mut self,
        state: &State,
        authorizer: &Authorizer<'_>,
        prefix: &[u8],
        results: &mut Vec<u8>,
        access: Required,
    ) -> Result<(), OpError> {
        let mut visible_key_count = 0;
        let mut next_key = Some(Vec::new());
        while let Some(from) = next_key.take() {
            // Each view frees the evicted leaves that it has read.
            let view = state.view();
            for (key, entry) in view.entries(prefix, &from, access).always_ok().into_items() {
                if view.should_pause() {
                    next_key = Some(key);
                    break;
                }
                self.visits += 1;
                if self.is_enforced && self.visits > VISITED_KEYS_MAX {
                    return Err(format!(
                        "a transaction that writes may visit at most {VISITED_KEYS_MAX} keys; use \
                         a read-only one"
                    ));
                }
                if !authorizer.can_read(Resource::Key, &key) {
                    continue;
                }
                visible_key_count += 1;
                if visible_key_count > TREE_KEYS_MAX {
                    return Err(format!(
                        "a transaction that writes reads at most {TREE_KEYS_MAX} keys with one \
                         operation; read them in one of their own"
                    ));
                }
                if !self.has_dropped_results() {
                    OpResult::Key(&key, entry).write(results);
                    self.check_results(results)?;
                }
            }
        }
        Ok(())
    }
}
