//! The limits of a client's `WRITE`. Every member executes it while other writes wait, so a small
//! request must not cause much work or a large reply.
//!
//! From `METER_LEVEL` on, one `Phase` covers the operations and the cascades between them. The
//! cascade of the last operation is not limited, because it visits each record only once.

use quorate_api::level::{LIMITS_LEVEL, METER_LEVEL};
use quorate_api::{ApplyContext, Phase, WorkLimits};
use quorate_base::meter::{Footprint, Meter};
use quorate_tables::access::{AlwaysOk, Cursor, Required};

use super::errors::OpError;
use super::ops::{Op, OpResult, Verb};
use super::permissions::{Authorizer, RULE_BYTE};
use super::reader::Reader;
use super::rules::Resource;
use super::tables::{TableId, key};

const RESULT_BYTES_MAX: usize = 4 << 20;

/// Below `METER_LEVEL`, the maximum number of keys that one `get-tree` may return.
const TREE_KEYS_MAX: usize = 1_000;

/// Below `METER_LEVEL`, the maximum number of keys that the `get-tree` operations of one
/// transaction may visit in total, including keys that the caller may not read.
const VISITED_KEYS_MAX: usize = 10_000;

/// Below `METER_LEVEL`, the maximum number of cascading steps (see `execution::Step`) that may
/// precede a transaction's last operation. A later failure would have to undo them all.
const CASCADE_STEPS_MAX: u32 = 10_000;

/// The resources that a command has used so far.
pub(super) struct Usage {
    level: u16,
    limits: WorkLimits,
    phase: Phase,
    visits: usize,
    cascade_steps: u32,
    has_dropped_results: bool,
}

/// One step of a `get-tree` ends after this many keys or bytes. All members take the same steps.
pub(super) const TREE_STEP_KEYS: usize = 64;
pub(super) const TREE_STEP_BYTES: usize = 256 << 10;

/// The progress of a `get-tree`.
pub(super) struct TreeRead {
    prefix: Vec<u8>,
    next_key: Vec<u8>,
    visible_key_count: usize,
}

impl TreeRead {
    pub fn new(prefix: &[u8]) -> TreeRead {
        TreeRead { prefix: prefix.into(), next_key: Vec::new(), visible_key_count: 0 }
    }

    /// The prefix, and the key at which the read continues.
    pub fn position(&self) -> (&[u8], &[u8]) {
        (&self.prefix, &self.next_key)
    }
}

impl Default for Usage {
    fn default() -> Usage {
        Usage::new(&ApplyContext::default())
    }
}

impl Usage {
    pub fn new(ctx: &ApplyContext) -> Usage {
        Usage {
            level: ctx.level,
            limits: ctx.limits,
            phase: ctx.begin_phase(),
            visits: 0,
            cascade_steps: 0,
            has_dropped_results: false,
        }
    }

    pub fn has_dropped_results(&self) -> bool {
        self.has_dropped_results
    }

    /// Adds what the tables have counted for one operation or step.
    pub fn add_footprint(&mut self, footprint: Footprint) {
        self.phase.add(footprint.records(), footprint.bytes());
    }

    /// Adds the work of resolving the caller's permissions, and of checking them for an operation.
    pub fn add_authorization(&mut self, authorizer: &Authorizer<'_>, op: &Op<'_>, meter: &Meter) {
        let sort_bytes = authorizer.sort_bytes(op);
        meter.charge_each(RULE_BYTE, sort_bytes);
        self.phase.add(authorizer.link_count() as u64, sort_bytes as u64);
        self.add_rules(authorizer);
    }

    /// Adds the rules that one permission check visits.
    fn add_rules(&mut self, authorizer: &Authorizer<'_>) {
        self.phase.add(0, authorizer.rule_bytes() as u64);
    }

    pub fn check_phase(&self) -> Result<(), OpError> {
        if !self.phase.is_exceeded() {
            return Ok(());
        }

        let WorkLimits { phase_records_max, phase_bytes_max, .. } = self.limits;
        Err(format!(
            "a request that writes may read and change at most {phase_records_max} records and \
             {phase_bytes_max} bytes before its last operation; split it"
        ))
    }

    /// Drops the results if they exceed `RESULT_BYTES_MAX`. From `LIMITS_LEVEL` on, the
    /// operation also fails.
    pub fn check_results(&mut self, results: &mut Vec<u8>) -> Result<(), OpError> {
        if results.len() <= RESULT_BYTES_MAX {
            return Ok(());
        }
        *results = Vec::new();
        self.has_dropped_results = true;
        if self.level < LIMITS_LEVEL {
            return Ok(());
        }
        Err(format!(
            "a transaction that writes returns at most {RESULT_BYTES_MAX} bytes of results; use a \
             read-only one"
        ))
    }

    /// Counts a cascading step of an operation that is not the transaction's last.
    pub fn add_cascade_step(&mut self, footprint: Footprint) -> Result<(), OpError> {
        self.add_footprint(footprint);
        self.check_phase()?;

        self.cascade_steps = self.cascade_steps.saturating_add(1);
        let level_max = if self.level < METER_LEVEL { CASCADE_STEPS_MAX } else { u32::MAX };
        let steps_max = self.limits.cap(level_max);
        if self.level < LIMITS_LEVEL || self.cascade_steps <= steps_max {
            return Ok(());
        }

        let flag = if steps_max < level_max { " (--max-atomic-records)" } else { "" };
        Err(format!(
            "only the last operation of a transaction may affect more than {steps_max} \
             records{flag}; move this one to the end, or send it alone"
        ))
    }

    /// Fails if an operation, or the end of the session that it locks a key for, would exceed the
    /// `WorkLimits`.
    pub fn check_atomic_limit(
        &self,
        state: Reader<'_, Required<'_>>,
        op: &Op<'_>,
    ) -> Result<(), OpError> {
        let meter = state.meter();
        let session_count =
            |node| state.table(TableId::SessionBindings).count_prefix(&key(&[node, "", ""]), meter);
        let record_count = || match *op {
            Op::Key(Verb::DeleteTree, prefix, _) => {
                state.keys().count_prefix(prefix, state.access()).always_ok()
            }
            Op::Key(Verb::Lock, key, entry) => {
                let locks = state.table(TableId::SessionLocks);
                let session = entry.session.unwrap_or_default();
                if locks.contains(&[&session[..], key].concat(), meter) {
                    0
                } else {
                    // One failed check can end all sessions of a node, so they share the limit.
                    (locks.count_prefix(&session, meter) + 1)
                        * state.session(&session).map_or(1, |session| session_count(session.node))
                }
            }
            Op::CreateSession(_, session) => session_count(session.node) + 1,
            Op::Node(Verb::Delete | Verb::DeleteCas, node) => {
                let tables = [TableId::Services, TableId::Checks, TableId::SessionBindings];
                tables
                    .map(|table| state.table(table).count_prefix(&key(&[node.name, ""]), meter))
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

    /// Appends the next entries of a tree to `results`, except those that the caller may not read.
    /// Returns false if some remain for the next step.
    pub fn read_tree(
        &mut self,
        state: Reader<'_, Required<'_>>,
        authorizer: &Authorizer<'_>,
        tree: &mut TreeRead,
        results: &mut Vec<u8>,
    ) -> Result<bool, OpError> {
        self.phase.add(authorizer.link_count() as u64, 0);

        let mut entries = state.entries(&tree.prefix, &tree.next_key).always_ok();
        let mut step_keys = 0;
        let mut step_bytes = 0;

        while let Some((key, entry)) = entries.try_next().always_ok() {
            if step_keys == TREE_STEP_KEYS || step_bytes >= TREE_STEP_BYTES {
                tree.next_key = key;
                return Ok(false);
            }
            step_keys += 1;
            step_bytes += key.len() + entry.value.len() + authorizer.rule_bytes();

            self.add_rules(authorizer);
            self.add_visit()?;
            if !authorizer.can_read(Resource::Key, &key) {
                continue;
            }

            tree.visible_key_count += 1;
            if self.level < METER_LEVEL && tree.visible_key_count > TREE_KEYS_MAX {
                return Err(format!(
                    "a transaction that writes reads at most {TREE_KEYS_MAX} keys with one \
                     operation; read them in one of their own"
                ));
            }
            if !self.has_dropped_results {
                OpResult::Key(&key, state.load(&key, entry).always_ok()).write(results);
                self.check_results(results)?;
            }
        }
        Ok(true)
    }

    fn add_visit(&mut self) -> Result<(), OpError> {
        self.visits += 1;
        if (LIMITS_LEVEL..METER_LEVEL).contains(&self.level) && self.visits > VISITED_KEYS_MAX {
            return Err(format!(
                "a transaction that writes may visit at most {VISITED_KEYS_MAX} keys; use a \
                 read-only one"
            ));
        }

        Ok(())
    }
}
