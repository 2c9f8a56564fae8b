//! The limits of a transaction that writes. Every member executes it, and other writes wait meanwhile, so a small request must
//! not cause much work or a large reply.

use super::State;
use super::ops::Found;
use super::rights::Rights;
use super::rules::On;
use super::work::Refusal;

/// The keys that one `get-tree` may return.
const TREE_MAX: usize = 1_000;
/// The keys that all `get-tree` operations may visit, including those that the caller may not read.
const VISITS_MAX: usize = 10_000;
const RESULT_BYTES_MAX: usize = 4 << 20;
/// The cascading changes that may precede an operation, whose failure would undo them.
const CASCADE_MAX: usize = 10_000;

/// Visiting this many keys, or copying this many bytes, takes about as long as one step of a command.
const VISITS_PER_STEP: usize = 16;
const BYTES_PER_STEP: usize = 4 << 10;

/// What a command has used so far.
#[derive(Default)]
pub(super) struct Usage {
    /// The feature level has these limits. Below it, only `TREE_MAX` may fail a transaction.
    pub is_enforced: bool,
    visits: usize,
    cascade: usize,
    dropped_bytes: usize,
}

impl Usage {
    pub fn at_level(level: u16) -> Usage {
        Usage { is_enforced: level >= crate::machine::LIMITS_LEVEL, ..Usage::default() }
    }

    /// The cost of the reads so far, in steps.
    pub fn steps(&self, results: &[u8]) -> usize {
        self.visits / VISITS_PER_STEP + (self.dropped_bytes + results.len()) / BYTES_PER_STEP
    }

    pub fn has_dropped_results(&self) -> bool {
        self.dropped_bytes > 0
    }

    /// Drops the results if they are too large.
    pub fn check_results(&mut self, results: &mut Vec<u8>) -> Result<(), Refusal> {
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

    /// Counts cascading changes that another operation follows.
    pub fn add_cascade(&mut self, steps: usize) -> Result<(), Refusal> {
        self.cascade += steps;
        if !self.is_enforced || self.cascade <= CASCADE_MAX {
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
        rights: &Rights<'_>,
        prefix: &[u8],
        results: &mut Vec<u8>,
    ) -> Result<(), Refusal> {
        let mut visible = 0;
        for (key, entry) in state.entries(prefix, b"") {
            self.visits += 1;
            if self.is_enforced && self.visits > VISITS_MAX {
                return Err(format!(
                    "a transaction that writes may visit at most {VISITS_MAX} keys; use a read-only one"
                ));
            }
            if !rights.sees(On::Key, &key) {
                continue;
            }
            visible += 1;
            if visible > TREE_MAX {
                return Err(super::refusals::tree_too_large(TREE_MAX));
            }
            if !self.has_dropped_results() {
                Found::Key(&key, entry).write(results);
                self.check_results(results)?;
            }
        }
        Ok(())
    }
}
