//! Wing and Gong's search for a linearization, with Lowe's cache of visited states. Registers are
//! independent, so each is searched separately.

use std::collections::{BTreeSet, HashSet};

use crate::{CheckError, Operation, RegisterOp, written_value};

/// Checks that some order of the operations is consistent with real time and explains every
/// response. Gives up after visiting `states_max` states of one register.
pub fn check_linearizable(history: &[Operation], states_max: usize) -> Result<(), Box<CheckError>> {
    for register in history.iter().map(|op| op.register).collect::<BTreeSet<u32>>() {
        let register_ops: Vec<Operation> =
            history.iter().filter(|op| op.register == register).copied().collect();
        search(register, &relevant_ops(&register_ops), states_max)?;
    }
    Ok(())
}

/// Sorts the operations by start time. Drops operations with an unknown outcome that no response
/// can depend on, namely reads, and writes whose value was never observed.
fn relevant_ops(history: &[Operation]) -> Vec<Operation> {
    let read_values = history.iter().filter_map(|op| op.reply?.previous);
    let compared_values = history.iter().filter_map(|op| match op.request {
        RegisterOp::CompareAndSwap { from, .. } => Some(from),
        _ => None,
    });
    let observed_values: HashSet<u64> = read_values.chain(compared_values).collect();
    let mut ops = history.to_vec();
    ops.retain(|op| {
        op.reply.is_some()
            || op.request != RegisterOp::Read
                && observed_values.contains(&written_value(op.request))
    });
    ops.sort_by_key(|op| (op.start, op.end.unwrap_or(u64::MAX)));
    ops
}

/// Applies `op` to a register that holds `value`. Returns the new value, or `None` if the response
/// contradicts `value`.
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
    /// The number of words up to and including the last nonzero word.
    used_words: usize,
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
        self.used_words = self.used_words.max(word + 1);
        while self.used_words > 0 && self.words[self.used_words - 1] == 0 {
            self.used_words -= 1;
        }
    }

    fn first_unset(&self) -> usize {
        self.full_words * 64
            + self.words.get(self.full_words).map_or(0, |word| word.trailing_ones() as usize)
    }

    /// Returns a copy of the words, from the one that contains `first_bit` to the last nonzero
    /// word.
    fn words_from(&self, first_bit: usize) -> Vec<u64> {
        self.words.get(first_bit / 64..self.used_words).unwrap_or(&[]).to_vec()
    }
}

/// Searches depth-first for a valid order of one register's operations. Each step appends
/// ("places") one operation. The operation's response must match the register's value, and no
/// unplaced operation may precede it in real time.
///
/// Two rules prune the search without losing a solution. An operation that reads the current value
/// and changes nothing is placed at once, because that cannot invalidate any order. A write with an
/// unknown outcome is placed only if a possible next operation can use its value. Any other such
/// write would be overwritten unobserved, so the search can leave it out.
fn search(register: u32, ops: &[Operation], states_max: usize) -> Result<(), Box<CheckError>> {
    let mut placed_ops =
        BitSet { words: vec![0; ops.len().div_ceil(64)], full_words: 0, used_words: 0 };
    // A state consists of the index of the first unplaced operation, the words of `placed_ops` from
    // that index on, and the register's value.
    let mut visited_states: HashSet<(usize, Vec<u64>, u64)> = HashSet::new();
    let mut path: Vec<Choice> = Vec::new();
    let mut value = 0;
    let mut first_candidate = 0;
    let mut max_placed_count = 0;
    let mut next_ops: Vec<usize> = Vec::new();
    // Operations with an unknown outcome need not be placed at all.
    let required_count = ops.iter().filter(|op| op.end.is_some()).count();
    let mut placed_count = 0;
    while placed_count < required_count {
        if visited_states.len() > states_max {
            return Err(Box::new(CheckError::SearchLimitReached {
                register,
                operations: ops.len(),
            }));
        }
        let choice = choose(ops, &mut placed_ops, value, first_candidate, &mut visited_states);
        let Some((index, new_value, is_forced)) = choice else {
            // Backtrack to the last choice that had an alternative.
            loop {
                let Some(Choice { index, previous_value, is_forced }) = path.pop() else {
                    let next_ops = next_ops.into_iter().map(|index| ops[index]).collect();
                    return Err(Box::new(CheckError::NotLinearizable { register, next_ops }));
                };
                placed_ops.flip(index);
                placed_count -= usize::from(ops[index].end.is_some());
                value = previous_value;
                first_candidate = index + 1;
                if !is_forced {
                    break;
                }
            }
            continue;
        };
        placed_ops.flip(index);
        path.push(Choice { index, previous_value: value, is_forced });
        placed_count += usize::from(ops[index].end.is_some());
        value = new_value;
        first_candidate = 0;
        if placed_count > max_placed_count {
            max_placed_count = placed_count;
            next_ops =
                (0..ops.len()).filter(|&index| !placed_ops.contains(index)).take(4).collect();
        }
    }
    Ok(())
}

/// One step of an order: the index of the placed operation, the register's value before it, and
/// whether backtracking can skip the alternatives to this step.
struct Choice {
    index: usize,
    previous_value: u64,
    is_forced: bool,
}

/// Picks the first eligible operation at or after `first_candidate` that leads to an unvisited
/// state. Returns its index, the register's new value, and whether the choice is forced.
fn choose(
    ops: &[Operation],
    placed_ops: &mut BitSet,
    value: u64,
    first_candidate: usize,
    visited_states: &mut HashSet<(usize, Vec<u64>, u64)>,
) -> Option<(usize, u64, bool)> {
    // An operation can come next only if it starts no later than the earliest end of all unplaced
    // operations. `ops` is sorted by start time, so the scan can stop early.
    let mut earliest_end = u64::MAX;
    let mut eligible_ops: Vec<usize> = Vec::new();
    for (index, op) in ops.iter().enumerate().skip(placed_ops.first_unset()) {
        if op.start > earliest_end {
            break;
        }
        if !placed_ops.contains(index) {
            eligible_ops.push(index);
            earliest_end = earliest_end.min(op.end.unwrap_or(u64::MAX));
        }
    }
    eligible_ops.retain(|&index| ops[index].start <= earliest_end);
    let apply = |index: usize| step(&ops[index], value);
    let observes_value =
        |index: usize| ops[index].reply.is_some_and(|reply| reply.previous.is_some());
    if first_candidate == 0
        && let Some(&index) =
            eligible_ops.iter().find(|&&index| observes_value(index) && apply(index) == Some(value))
    {
        return Some((index, value, true));
    }
    for &index in eligible_ops.iter().filter(|&&index| index >= first_candidate) {
        let Some(new_value) = apply(index) else { continue };
        let is_consumer = |other: &usize| *other != index && can_follow(&ops[*other], new_value);
        if ops[index].reply.is_none()
            && (new_value == value || !eligible_ops.iter().any(is_consumer))
        {
            continue;
        }
        placed_ops.flip(index);
        let first_unplaced = placed_ops.first_unset();
        let is_new = visited_states.insert((
            first_unplaced,
            placed_ops.words_from(first_unplaced),
            new_value,
        ));
        placed_ops.flip(index);
        if is_new {
            return Some((index, new_value, false));
        }
    }
    None
}

/// Whether `op` may directly follow a write of `value`, because it observes that value or is an
/// acknowledged blind write.
fn can_follow(op: &Operation, value: u64) -> bool {
    match (op.reply, op.request) {
        (Some(reply), _) => reply.previous.is_none_or(|previous| previous == value),
        (None, RegisterOp::CompareAndSwap { from, .. }) => from == value,
        (None, _) => false,
    }
}
