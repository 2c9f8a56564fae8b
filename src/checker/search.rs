//! Wing and Gong's search for a linearization, with Lowe's cache of visited states. Registers are independent, so each is
//! searched separately.

use std::collections::HashSet;

use crate::{Ask, Operation, Refusal};

/// Checks that some order of the operations is consistent with real time and explains every response. Gives up after visiting
/// `states_max` states of one register.
pub fn linearizable(history: &[Operation], states_max: usize) -> Result<(), Box<Refusal>> {
    let mut registers: Vec<u32> = history.iter().map(|op| op.register).collect();
    registers.sort_unstable();
    registers.dedup();
    for register in registers {
        let mine: Vec<Operation> = history.iter().filter(|op| op.register == register).copied().collect();
        search(register, &relevant(&mine), states_max)?;
    }
    Ok(())
}

/// Sorts the operations by start time, and drops those that no response can depend on: unanswered reads, and unanswered writes
/// whose value was never seen.
fn relevant(history: &[Operation]) -> Vec<Operation> {
    let seen: HashSet<u64> = history
        .iter()
        .filter_map(|op| op.reply.and_then(|reply| reply.before))
        .chain(history.iter().filter_map(|op| match op.ask {
            Ask::Swap { from, .. } => Some(from),
            _ => None,
        }))
        .collect();
    let mut kept: Vec<Operation> = history
        .iter()
        .filter(|op| match (op.reply, op.ask) {
            (Some(_), _) => true,
            (None, Ask::Read) => false,
            (None, Ask::Write(value) | Ask::Swap { to: value, .. }) => seen.contains(&value),
        })
        .copied()
        .collect();
    kept.sort_by_key(|op| (op.start, op.end.unwrap_or(u64::MAX)));
    kept
}

/// The register's value after the operation, or `None` if the response contradicts `value`.
pub(crate) fn step(op: &Operation, value: u64) -> Option<u64> {
    if op.reply.and_then(|reply| reply.before).is_some_and(|before| before != value) {
        return None;
    }
    Some(match op.ask {
        Ask::Read => value,
        Ask::Write(to) => to,
        Ask::Swap { from, to } if from == value => to,
        Ask::Swap { .. } => value,
    })
}

/// The set of operations that have been placed in the order so far.
struct Bits {
    words: Vec<u64>,
    /// Words before this one are full; from `end` on all are empty.
    full: usize,
    end: usize,
}

impl Bits {
    fn has(&self, n: usize) -> bool {
        self.words[n / 64] >> (n % 64) & 1 == 1
    }

    fn flip(&mut self, n: usize) {
        self.words[n / 64] ^= 1 << (n % 64);
        let word = n / 64;
        if self.words[word] != u64::MAX {
            self.full = self.full.min(word);
        }
        while self.words.get(self.full) == Some(&u64::MAX) {
            self.full += 1;
        }
        self.end = self.end.max(word + 1);
        while self.end > 0 && self.words[self.end - 1] == 0 {
            self.end -= 1;
        }
    }

    fn first_hole(&self) -> usize {
        self.full * 64 + self.words.get(self.full).map_or(0, |word| word.trailing_ones() as usize)
    }

    /// The words from the one that contains bit `low` to the last nonempty one.
    fn behind(&self, low: usize) -> Vec<u64> {
        self.words.get(low / 64..self.end).unwrap_or(&[]).to_vec()
    }
}

/// A depth-first search. Each step places an operation whose response fits and that no unplaced operation precedes.
///
/// Two rules prune the search without losing a solution. An operation that reads the current value and changes nothing is placed
/// at once, because that cannot invalidate any order. An unanswered write is placed only if a possible next operation can use its
/// value. Otherwise it would be overwritten unseen, and can be left out.
fn search(register: u32, ops: &[Operation], states_max: usize) -> Result<(), Box<Refusal>> {
    let mut placed = Bits { words: vec![0; ops.len().div_ceil(64)], full: 0, end: 0 };
    // Visited states, as (first unplaced operation, the placed set from there on, the register's value).
    let mut memo: HashSet<(usize, Vec<u64>, u64)> = HashSet::new();
    let mut path: Vec<Choice> = Vec::new();
    let (mut value, mut candidate, mut best) = (0, 0, 0);
    let mut stuck: Vec<usize> = Vec::new();
    // Operations without an end need not be placed at all.
    let must = ops.iter().filter(|op| op.end.is_some()).count();
    let mut done = 0;
    while done < must {
        if memo.len() > states_max {
            return Err(Box::new(Refusal::TooHard { register, operations: ops.len() }));
        }
        let chosen = choose(ops, &mut placed, value, candidate, &mut memo);
        let Some((n, after, forced)) = chosen else {
            // Backtrack to the last choice that had an alternative.
            loop {
                let Some(Choice { n, before, forced }) = path.pop() else {
                    let stuck = stuck.into_iter().map(|n| ops[n]).collect();
                    return Err(Box::new(Refusal::NotLinearizable { register, stuck }));
                };
                placed.flip(n);
                done -= usize::from(ops[n].end.is_some());
                (value, candidate) = (before, n + 1);
                if !forced {
                    break;
                }
            }
            continue;
        };
        placed.flip(n);
        path.push(Choice { n, before: value, forced });
        done += usize::from(ops[n].end.is_some());
        (value, candidate) = (after, 0);
        if done > best {
            best = done;
            stuck = (0..ops.len()).filter(|&n| !placed.has(n)).take(4).collect();
        }
    }
    Ok(())
}

/// One step of an order: the operation's index, the value before it, and whether alternatives can be skipped.
struct Choice {
    n: usize,
    before: u64,
    forced: bool,
}

/// The next operation from `candidate` on that may come now and leads to a state not seen before.
fn choose(
    ops: &[Operation],
    placed: &mut Bits,
    value: u64,
    candidate: usize,
    memo: &mut HashSet<(usize, Vec<u64>, u64)>,
) -> Option<(usize, u64, bool)> {
    // An operation can come next only if it starts by the earliest end of all unplaced operations. `ops` is sorted by start, so
    // the scan is short.
    let mut horizon = u64::MAX;
    let mut open: Vec<usize> = Vec::new();
    for (n, op) in ops.iter().enumerate().skip(placed.first_hole()) {
        if op.start > horizon {
            break;
        }
        if !placed.has(n) {
            open.push(n);
            horizon = horizon.min(op.end.unwrap_or(u64::MAX));
        }
    }
    open.retain(|&n| ops[n].start <= horizon);
    let fits = |n: usize| step(&ops[n], value);
    let reads = |n: usize| ops[n].reply.is_some_and(|reply| reply.before.is_some());
    if candidate == 0
        && let Some(&n) = open.iter().find(|&&n| reads(n) && fits(n) == Some(value))
    {
        return Some((n, value, true));
    }
    for &n in open.iter().filter(|&&n| n >= candidate) {
        let Some(after) = fits(n) else { continue };
        let wanted = |m: &usize| *m != n && wants(&ops[*m], after);
        if ops[n].reply.is_none() && (after == value || !open.iter().any(wanted)) {
            continue;
        }
        placed.flip(n);
        let low = placed.first_hole();
        let fresh = memo.insert((low, placed.behind(low), after));
        placed.flip(n);
        if fresh {
            return Some((n, after, false));
        }
    }
    None
}

/// Whether it can be useful to place this operation right after `value` was written.
fn wants(op: &Operation, value: u64) -> bool {
    match (op.reply, op.ask) {
        (Some(reply), _) => reply.before.is_none_or(|before| before == value),
        (None, Ask::Swap { from, .. }) => from == value,
        (None, _) => false,
    }
}
