//! Wing and Gong's search for a linearization, with Lowe's cache of visited states. Registers are independent, so each is
//! searched separately.

use std::collections::HashSet;

use crate::{CheckError, Operation, RegisterOp};

/// Checks that some order of the operations is consistent with real time and explains every response. Gives up after visiting
/// `states_max` states of one register.
pub fn check_linearizable(history: &[Operation], states_max: usize) -> Result<(), Box<CheckError>> {
    let mut registers: Vec<u32> = history.iter().map(|op| op.register).collect();
    registers.sort_unstable();
    registers.dedup();
    for register in registers {
        let register_ops: Vec<Operation> = history.iter().filter(|op| op.register == register).copied().collect();
        search(register, &relevant_ops(&register_ops), states_max)?;
    }
    Ok(())
}

/// Sorts the operations by start time. Drops operations with an unknown outcome that no response can depend on, namely reads, and
/// writes whose value was never observed.
fn relevant_ops(history: &[Operation]) -> Vec<Operation> {
    let observed_values: HashSet<u64> = history
        .iter()
        .filter_map(|op| op.reply.and_then(|reply| reply.previous))
        .chain(history.iter().filter_map(|op| match op.request {
            RegisterOp::CompareAndSwap { from, .. } => Some(from),
            _ => None,
        }))
        .collect();
    let mut ops: Vec<Operation> = history
        .iter()
        .filter(|op| match (op.reply, op.request) {
            (Some(_), _) => true,
            (None, RegisterOp::Read) => false,
            (None, RegisterOp::Write(value) | RegisterOp::CompareAndSwap { to: value, .. }) => {
                observed_values.contains(&value)
            }
        })
        .copied()
        .collect();
    ops.sort_by_key(|op| (op.start, op.end.unwrap_or(u64::MAX)));
    ops
}

/// The register's value after the operation, or `None` if the response contradicts `value`.
pub(crate) fn step(op: &Operation, value: u64) -> Option<u64> {
    if op.reply.and_then(|reply| reply.previous).is_some_and(|previous| previous != value) {
        return None;
    }
    Some(match op.request {
        RegisterOp::Read => value,
        RegisterOp::Write(to) => to,
        RegisterOp::CompareAndSwap { from, to } if from == value => to,
        RegisterOp::CompareAndSwap { .. } => value,
    })
}

/// The set of operations that have been placed in the order so far.
struct BitSet {
    words: Vec<u64>,
    /// The number of leading words with all bits set.
    full_words: usize,
    /// All words from this index on are zero.
    end: usize,
}

impl BitSet {
    fn contains(&self, index: usize) -> bool {
        self.words[index / 64] >> (index % 64) & 1 == 1
    }

    fn flip(&mut self, index: usize) {
        self.words[index / 64] ^= 1 << (index % 64);
        let word = index / 64;
        if self.words[word] != u64::MAX {
            self.full_words = self.full_words.min(word);
        }
        while self.words.get(self.full_words) == Some(&u64::MAX) {
            self.full_words += 1;
        }
        self.end = self.end.max(word + 1);
        while self.end > 0 && self.words[self.end - 1] == 0 {
            self.end -= 1;
        }
    }

    fn first_unset(&self) -> usize {
        self.full_words * 64 + self.words.get(self.full_words).map_or(0, |word| word.trailing_ones() as usize)
    }

    /// The words from the one that contains bit `low` to the last nonempty one.
    fn words_from(&self, low: usize) -> Vec<u64> {
        self.words.get(low / 64..self.end).unwrap_or(&[]).to_vec()
    }
}

/// A depth-first search. Each step places an operation whose response fits and that no unplaced operation precedes.
///
/// Two rules prune the search without losing a solution. An operation that reads the current value and changes nothing is placed
/// at once, because that cannot invalidate any order. A write with an unknown outcome is placed only if a possible next operation
/// can use its value. Otherwise it would be overwritten unobserved, and can be left out.
fn search(register: u32, ops: &[Operation], states_max: usize) -> Result<(), Box<CheckError>> {
    let mut placed = BitSet { words: vec![0; ops.len().div_ceil(64)], full_words: 0, end: 0 };
    // Visited states, as (first unplaced operation, the placed set from there on, the register's value).
    let mut visited: HashSet<(usize, Vec<u64>, u64)> = HashSet::new();
    let mut path: Vec<Choice> = Vec::new();
    let (mut value, mut candidate, mut max_placed) = (0, 0, 0);
    let mut stuck: Vec<usize> = Vec::new();
    // Operations without an end need not be placed at all.
    let required_count = ops.iter().filter(|op| op.end.is_some()).count();
    let mut placed_count = 0;
    while placed_count < required_count {
        if visited.len() > states_max {
            return Err(Box::new(CheckError::SearchLimitReached { register, operations: ops.len() }));
        }
        let chosen = choose(ops, &mut placed, value, candidate, &mut visited);
        let Some((index, after, is_forced)) = chosen else {
            // Backtrack to the last choice that had an alternative.
            loop {
                let Some(Choice { index, previous, is_forced }) = path.pop() else {
                    let stuck = stuck.into_iter().map(|index| ops[index]).collect();
                    return Err(Box::new(CheckError::NotLinearizable { register, stuck }));
                };
                placed.flip(index);
                placed_count -= usize::from(ops[index].end.is_some());
                (value, candidate) = (previous, index + 1);
                if !is_forced {
                    break;
                }
            }
            continue;
        };
        placed.flip(index);
        path.push(Choice { index, previous: value, is_forced });
        placed_count += usize::from(ops[index].end.is_some());
        (value, candidate) = (after, 0);
        if placed_count > max_placed {
            max_placed = placed_count;
            stuck = (0..ops.len()).filter(|&index| !placed.contains(index)).take(4).collect();
        }
    }
    Ok(())
}

/// One step of an order: the operation's index, the value before it, and whether alternatives can be skipped.
struct Choice {
    index: usize,
    previous: u64,
    is_forced: bool,
}

/// Picks the first eligible operation at or after `candidate` that leads to an unvisited state. Returns its index, the register's
/// new value, and whether the choice is forced.
fn choose(
    ops: &[Operation],
    placed: &mut BitSet,
    value: u64,
    candidate: usize,
    visited: &mut HashSet<(usize, Vec<u64>, u64)>,
) -> Option<(usize, u64, bool)> {
    // An operation can come next only if it starts by the earliest end of all unplaced operations. `ops` is sorted by start, so
    // the scan is short.
    let mut horizon = u64::MAX;
    let mut eligible: Vec<usize> = Vec::new();
    for (index, op) in ops.iter().enumerate().skip(placed.first_unset()) {
        if op.start > horizon {
            break;
        }
        if !placed.contains(index) {
            eligible.push(index);
            horizon = horizon.min(op.end.unwrap_or(u64::MAX));
        }
    }
    eligible.retain(|&index| ops[index].start <= horizon);
    let apply = |index: usize| step(&ops[index], value);
    let observes_value = |index: usize| ops[index].reply.is_some_and(|reply| reply.previous.is_some());
    if candidate == 0
        && let Some(&index) = eligible.iter().find(|&&index| observes_value(index) && apply(index) == Some(value))
    {
        return Some((index, value, true));
    }
    for &index in eligible.iter().filter(|&&index| index >= candidate) {
        let Some(after) = apply(index) else { continue };
        let is_consumer = |other: &usize| *other != index && can_follow(&ops[*other], after);
        if ops[index].reply.is_none() && (after == value || !eligible.iter().any(is_consumer)) {
            continue;
        }
        placed.flip(index);
        let low = placed.first_unset();
        let is_new = visited.insert((low, placed.words_from(low), after));
        placed.flip(index);
        if is_new {
            return Some((index, after, false));
        }
    }
    None
}

/// Whether it can be useful to place this operation right after `value` was written.
fn can_follow(op: &Operation, value: u64) -> bool {
    match (op.reply, op.request) {
        (Some(reply), _) => reply.previous.is_none_or(|previous| previous == value),
        (None, RegisterOp::CompareAndSwap { from, .. }) => from == value,
        (None, _) => false,
    }
}
