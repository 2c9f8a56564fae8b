//! Tests both checks against generated histories and against brute force.

use quorate_base::Rng;

use super::*;
use crate::search::step;

/// Generates a correct history with randomly overlapping operations.
fn valid_history(seed: u64, count: usize) -> Vec<Operation> {
    let mut rng = Rng::new(seed);
    let mut values = [0u64; 3];
    let mut revision = 0;
    let mut idle_at = [0u64; 6]; // The time at which each client becomes idle again.
    let mut now = 0;
    (0..count as u64)
        .map(|index| {
            now += rng.below(4) + 1; // The instant at which this operation takes effect.
            let client = rng.below(6) as usize;
            let register = rng.below(3) as usize;
            let start = idle_at[client].max(now.saturating_sub(rng.below(12))).min(now);
            let end = now + rng.below(12);
            idle_at[client] = end + 1;
            now = now.max(start);
            let request = match rng.below(3) {
                0 => RegisterOp::Read,
                1 => RegisterOp::Write(index + 1),
                _ => RegisterOp::CompareAndSwap {
                    from: if rng.chance(0.5) { values[register] } else { 1 },
                    to: index + 1,
                },
            };
            let previous_value = values[register];
            let reported_value = (!matches!(request, RegisterOp::Write(_)) || rng.chance(0.5))
                .then_some(previous_value);
            let mut op = Operation {
                client: client as u32,
                register: register as u32,
                request,
                start,
                end: Some(end),
                reply: Some(Reply { previous: reported_value, revision }),
            };
            // Half of the operations with an unknown outcome take effect.
            let is_unknown = rng.chance(0.1);
            if !is_unknown || rng.chance(0.5) {
                values[register] = step(&op, previous_value).unwrap();
                revision += u64::from(is_mutation(&op, op.reply.unwrap()));
            }
            op.reply = Some(Reply { previous: reported_value, revision });
            if is_unknown {
                op.end = None;
                op.reply = None;
            }
            op
        })
        .filter(|op| op.end.is_none_or(|end| end >= op.start))
        .collect()
}

#[test]
fn valid_histories_pass_both_checks() {
    for seed in 0..300 {
        let history = valid_history(seed, 150);
        check_linearizable(&history, usize::MAX)
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        check_revision_order(&history).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// On small random histories, the search agrees with an enumeration of all orders.
#[test]
fn the_search_agrees_with_trying_all_orders() {
    fn has_valid_order(ops: &[Operation], unplaced_indexes: &mut Vec<usize>, value: u64) -> bool {
        if unplaced_indexes.iter().all(|&index| ops[index].end.is_none()) {
            return true;
        }
        let earliest_end =
            unplaced_indexes.iter().filter_map(|&index| ops[index].end).min().unwrap_or(u64::MAX);
        (0..unplaced_indexes.len()).any(|position| {
            let index = unplaced_indexes[position];
            if ops[index].start > earliest_end {
                return false;
            }
            let Some(next_value) = step(&ops[index], value) else { return false };
            unplaced_indexes.remove(position);
            let is_valid = has_valid_order(ops, unplaced_indexes, next_value);
            unplaced_indexes.insert(position, index);
            is_valid
        })
    }
    let mut verdict_counts = [0, 0];
    for seed in 0..20_000 {
        let mut rng = Rng::new(seed);
        // In half of the histories, writes repeat values and do not return the previous value.
        let is_blind = seed % 2 == 0;
        let ops: Vec<Operation> = (0..6)
            .map(|index| {
                let start = rng.below(12);
                let end = rng.chance(0.85).then(|| start + rng.below(8));
                let request = match rng.below(3) {
                    0 => RegisterOp::Read,
                    1 => RegisterOp::Write(if is_blind { rng.below(3) } else { index + 1 }),
                    _ => RegisterOp::CompareAndSwap { from: rng.below(7), to: index + 1 },
                };
                let previous_value =
                    (!(is_blind && matches!(request, RegisterOp::Write(_)))).then(|| rng.below(3));
                let reply = end.map(|_| Reply { previous: previous_value, revision: 0 });
                Operation { client: index as u32, register: 0, request, start, end, reply }
            })
            .collect();
        let is_linearizable = has_valid_order(&ops, &mut (0..ops.len()).collect(), 0);
        assert_eq!(
            check_linearizable(&ops, usize::MAX).is_ok(),
            is_linearizable,
            "seed {seed}: {ops:?}"
        );
        verdict_counts[usize::from(is_linearizable)] += 1;
    }
    assert!(
        verdict_counts.iter().all(|&count| count > 50),
        "both verdicts must occur: {verdict_counts:?}"
    );
}

/// Both checks reject a correct history after one of its reads has been made stale.
#[test]
fn stale_reads_are_rejected() {
    let mut search_rejections = 0;
    let mut revision_rejections = 0;
    let mut attempts = 0;
    for seed in 0..200 {
        let mut history = valid_history(seed, 150);
        let mut rng = Rng::new(seed ^ 0xbad);
        // Replace a read's response with that of a much earlier read.
        let Some(read_index) = (100..history.len()).find(|&index| {
            history[index].request == RegisterOp::Read
                && history[index].reply.is_some_and(|reply| reply.previous > Some(20))
        }) else {
            continue;
        };
        let register = history[read_index].register;
        let old_replies: Vec<Reply> = history[..40]
            .iter()
            .filter(|op| op.register == register && op.request == RegisterOp::Read)
            .filter_map(|op| op.reply)
            .collect();
        if old_replies.is_empty() {
            continue;
        }
        history[read_index].reply = Some(*rng.pick(&old_replies));
        attempts += 1;
        search_rejections += u32::from(check_linearizable(&history, usize::MAX).is_err());
        revision_rejections += u32::from(check_revision_order(&history).is_err());
    }
    assert!(attempts > 100);
    assert_eq!((search_rejections, revision_rejections), (attempts, attempts));
}

#[test]
fn lost_and_duplicated_writes_are_rejected() {
    let op = |request, start, end, previous_value| Operation {
        client: 0,
        register: 0,
        request,
        start,
        end: Some(end),
        reply: Some(Reply { previous: Some(previous_value), revision: start }),
    };
    let lost_write = [op(RegisterOp::Write(5), 1, 2, 0), op(RegisterOp::Read, 3, 4, 0)];
    assert!(check_linearizable(&lost_write, usize::MAX).is_err());
    let duplicated_write = [
        op(RegisterOp::Write(5), 1, 2, 0),
        op(RegisterOp::Write(6), 3, 4, 5),
        op(RegisterOp::Read, 5, 6, 5),
    ];
    assert!(check_linearizable(&duplicated_write, usize::MAX).is_err());
    // A write with an unknown outcome may take effect late, but only once.
    let mut late_write = vec![
        op(RegisterOp::Write(5), 1, 1, 0),
        op(RegisterOp::Write(6), 2, 3, 0),
        op(RegisterOp::Read, 4, 5, 5),
    ];
    late_write[0] = Operation { end: None, reply: None, ..late_write[0] };
    assert!(check_linearizable(&late_write, usize::MAX).is_ok());
    late_write.extend([op(RegisterOp::Write(7), 6, 7, 5), op(RegisterOp::Read, 8, 9, 5)]);
    assert!(check_linearizable(&late_write, usize::MAX).is_err());
}

#[test]
fn the_search_gives_up_at_its_limit() {
    let error = check_linearizable(&valid_history(1, 150), 3).unwrap_err();
    assert!(matches!(*error, CheckError::SearchLimitReached { .. }));
}
