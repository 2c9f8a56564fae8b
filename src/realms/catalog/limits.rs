//! The limits of a transaction that writes. Every member executes such a transaction while other writes wait, so a small request
//! must not cause much work or a large reply.

use super::State;
use super::execution::OpError;
use super::ops::OpResult;
use super::permissions::Authorizer;
use super::rules::Resource;

/// The maximum number of keys that one `get-tree` may return.
const TREE_KEYS_MAX: usize = 1_000;
/// The maximum number of keys that all `get-tree` operations may visit, including keys that the caller may not read.
const VISITS_MAX: usize = 10_000;
const RESULT_BYTES_MAX: usize = 4 << 20;
/// The maximum number of cascading changes before a transaction's last operation. A later failure would have to undo them.
const CASCADE_MAX: usize = 10_000;

/// Visiting this many keys, or copying this many bytes, takes about as long as one step of a command.
const VISITS_PER_STEP: usize = 16;
const BYTES_PER_STEP: usize = 4 << 10;

/// The resources that a command has used so far.
#[derive(Default)]
pub(super) struct Usage {
    /// Whether the feature level enforces these limits. If not, only `TREE_KEYS_MAX` may fail a transaction.
    pub is_enforced: bool,
    visits: usize,
    cascade_steps: usize,
    dropped_bytes: usize,
}

impl Usage {
    pub fn at_level(level: u16) -> Usage {
        Usage { is_enforced: level >= crate::level::LIMITS_LEVEL, ..Usage::default() }
    }

    /// The cost of the reads so far, in steps.
    pub fn steps(&self, results: &[u8]) -> usize {
        self.visits / VISITS_PER_STEP + (self.dropped_bytes + results.len()) / BYTES_PER_STEP
    }

    pub fn has_dropped_results(&self) -> bool {
        self.dropped_bytes > 0
    }

    /// Drops the results if they exceed `RESULT_BYTES_MAX`. If the limits are enforced, the operation also fails.
    pub fn check_results(&mut self, results: &mut Vec<u8>) -> Result<(), OpError> {
        if results.len() <= RESULT_BYTES_MAX {
            return Ok(());
        }
        self.dropped_bytes += std::mem::take(results).len();
        if !self.is_enforced {
            return Ok(());
        }
        Err(format!(
            "a transaction that writes returns at most {RESULT_BYTES_MAX} bytes of results; use a read-only one"
        ))
    }

    /// Counts the cascading changes of an operation that is not the transaction's last.
    pub fn add_cascade(&mut self, steps: usize) -> Result<(), OpError> {
        self.cascade_steps += steps;
        if !self.is_enforced || self.cascade_steps <= CASCADE_MAX {
            return Ok(());
        }
        Err(format!(
            "only the last operation of a transaction may affect more than {CASCADE_MAX} records; move this one to the end, or \
             send it alone"
        ))
    }

    /// Appends the keys below `prefix` that the caller may read.
    pub fn read_tree(
        &mut self,
        state: &State,
        authorizer: &Authorizer<'_>,
        prefix: &[u8],
        results: &mut Vec<u8>,
    ) -> Result<(), OpError> {
        let mut visible_key_count = 0;
        for (key, entry) in state.entries(prefix, b"") {
            self.visits += 1;
            if self.is_enforced && self.visits > VISITS_MAX {
                return Err(format!(
                    "a transaction that writes may visit at most {VISITS_MAX} keys; use a read-only one"
                ));
            }
            if !authorizer.can_read(Resource::Key, &key) {
                continue;
            }
            visible_key_count += 1;
            if visible_key_count > TREE_KEYS_MAX {
                return Err(format!(
                    "a transaction that writes reads at most {TREE_KEYS_MAX} keys with one operation; read them in one of their own"
                ));
            }
            if !self.has_dropped_results() {
                OpResult::Key(&key, entry).write(results);
                self.check_results(results)?;
            }
        }
        Ok(())
    }
}
