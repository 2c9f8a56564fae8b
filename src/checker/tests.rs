//! Tests both checks against generated histories and against brute force.

use quorate_base::Rng;

use super::*;
use crate::search::step;

/// Generates a correct history with randomly overlapping operations.
fn good(seed: u64, count: usize) -> Vec<Operation> {
    let mut rng = Rng::new(seed);
    let mut held = [0u64; 3];
    let mut revision = 0;
    let mut clients = [0u64; 6]; // When each client is idle again.
    let mut now = 0;
    (0..count as u64)
        .map(|n| {
            now += rng.below(4) + 1; // The instant at which this operation takes effect.
            let client = rng.below(6) as usize;
            let register = rng.below(3) as usize;
            let start = clients[client].max(now.saturating_sub(rng.below(12))).min(now);
            let end = now + rng.below(12);
            clients[client] = end + 1;
            now = now.max(start);
            let ask = match rng.below(3) {
                0 => Ask::Read,
                1 => Ask::Write(n + 1),
                _ => Ask::Swap { from: if rng.chance(0.5) { held[register] } else { 1 }, to: n + 1 },
            };
            let before = held[register];
            let told = (!matches!(ask, Ask::Write(_)) || rng.chance(0.5)).then_some(before);
            let mut op = Operation {
                client: client as u32,
                register: register as u32,
                ask,
                start,
                end: Some(end),
                reply: Some(Reply { before: told, revision }),
            };
            // Unknown outcomes: some took effect, some did not.
            let unknown = rng.chance(0.1);
            if !unknown || rng.chance(0.5) {
                held[register] = step(&op, before).unwrap();
                revision += u64::from(changes(&op, op.reply.unwrap()));
            }
            op.reply = Some(Reply { before: told, revision });
            if unknown {
                (op.end, op.reply) = (None, None);
            }
            op
        })
        .filter(|op| op.end.is_none_or(|end| end >= op.start))
        .collect()
}

#[test]
fn true_histories_pass_both_checks() {
    for seed in 0..300 {
        let history = good(seed, 150);
        linearizable(&history, usize::MAX).unwrap_or_else(|refusal| panic!("seed {seed}: {refusal}"));
        in_order_of_revisions(&history).unwrap_or_else(|refusal| panic!("seed {seed}: {refusal}"));
    }
}

/// On small random histories, the search agrees with an enumeration of all orders.
#[test]
fn the_search_agrees_with_trying_all_orders() {
    fn any_order(ops: &[Operation], left: &mut Vec<usize>, value: u64) -> bool {
        if left.iter().all(|&n| ops[n].end.is_none()) {
            return true;
        }
        let earliest = left.iter().filter_map(|&n| ops[n].end).min().unwrap_or(u64::MAX);
        (0..left.len()).any(|at| {
            let n = left[at];
            if ops[n].start > earliest {
                return false;
            }
            let Some(after) = step(&ops[n], value) else { return false };
            left.remove(at);
            let found = any_order(ops, left, after);
            left.insert(at, n);
            found
        })
    }
    let mut verdicts = [0, 0];
    for seed in 0..20_000 {
        let mut rng = Rng::new(seed);
        // In half of the histories, writes repeat values and do not return the previous one.
        let is_blind = seed % 2 == 0;
        let ops: Vec<Operation> = (0..6)
            .map(|n| {
                let start = rng.below(12);
                let end = rng.chance(0.85).then(|| start + rng.below(8));
                let ask = match rng.below(3) {
                    0 => Ask::Read,
                    1 => Ask::Write(if is_blind { rng.below(3) } else { n + 1 }),
                    _ => Ask::Swap { from: rng.below(7), to: n + 1 },
                };
                let before = (!(is_blind && matches!(ask, Ask::Write(_)))).then(|| rng.below(3));
                let reply = end.map(|_| Reply { before, revision: 0 });
                Operation { client: n as u32, register: 0, ask, start, end, reply }
            })
            .collect();
        let truth = any_order(&ops, &mut (0..ops.len()).collect(), 0);
        assert_eq!(linearizable(&ops, usize::MAX).is_ok(), truth, "seed {seed}: {ops:?}");
        verdicts[usize::from(truth)] += 1;
    }
    assert!(verdicts.iter().all(|&n| n > 50), "both verdicts must occur: {verdicts:?}");
}

/// Adds a stale read to correct histories. Both checks must reject them.
#[test]
fn broken_histories_are_refused() {
    let (mut by_search, mut by_revision, mut tried) = (0, 0, 0);
    for seed in 0..200 {
        let mut history = good(seed, 150);
        let mut rng = Rng::new(seed ^ 0xbad);
        // Replace a read's response with that of a much earlier read.
        let Some(late) = (100..history.len()).find(|&n| {
            history[n].ask == Ask::Read && history[n].reply.is_some_and(|reply| reply.before > Some(20))
        }) else {
            continue;
        };
        let register = history[late].register;
        let old: Vec<Reply> = history[..40]
            .iter()
            .filter(|op| op.register == register && op.ask == Ask::Read)
            .filter_map(|op| op.reply)
            .collect();
        if old.is_empty() {
            continue;
        }
        history[late].reply = Some(*rng.pick(&old));
        tried += 1;
        by_search += u32::from(linearizable(&history, usize::MAX).is_err());
        by_revision += u32::from(in_order_of_revisions(&history).is_err());
    }
    assert!(tried > 100);
    assert_eq!((by_search, by_revision), (tried, tried));
}

#[test]
fn a_lost_write_and_a_double_write_are_refused() {
    let op = |ask, start, end, before| Operation {
        client: 0,
        register: 0,
        ask,
        start,
        end: Some(end),
        reply: Some(Reply { before: Some(before), revision: start }),
    };
    let lost = [op(Ask::Write(5), 1, 2, 0), op(Ask::Read, 3, 4, 0)];
    assert!(linearizable(&lost, usize::MAX).is_err());
    let doubled = [op(Ask::Write(5), 1, 2, 0), op(Ask::Write(6), 3, 4, 5), op(Ask::Read, 5, 6, 5)];
    assert!(linearizable(&doubled, usize::MAX).is_err());
    // A write with an unknown outcome may take effect late, but only once.
    let mut late = vec![op(Ask::Write(5), 1, 1, 0), op(Ask::Write(6), 2, 3, 0), op(Ask::Read, 4, 5, 5)];
    (late[0].end, late[0].reply) = (None, None);
    assert!(linearizable(&late, usize::MAX).is_ok());
    late.extend([op(Ask::Write(7), 6, 7, 5), op(Ask::Read, 8, 9, 5)]);
    assert!(linearizable(&late, usize::MAX).is_err());
}

#[test]
fn the_search_gives_up_at_its_limit() {
    assert!(matches!(*linearizable(&good(1, 150), 3).unwrap_err(), Refusal::TooHard { .. }));
}
