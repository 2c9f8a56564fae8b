//! Runs the linearizability search of `quorate_checker` on the history of one key.

use quorate_checker::{CheckError, Operation, RegisterOp, Reply, check_linearizable};

use crate::check::history::{HistoryEntry, HistoryOp, Outcome};

/// The linearizability search gives up after visiting this many states.
const STATES_MAX: usize = 300_000;

/// Checks the history of one key. Ignores failed operations and local reads. A write with an
/// unknown outcome may or may not have taken effect.
pub fn check_key_history(entries: &[HistoryEntry]) -> Result<(), Box<CheckError>> {
    check_linearizable(&entries.iter().filter_map(to_operation).collect::<Vec<_>>(), STATES_MAX)
}

fn to_operation(entry: &HistoryEntry) -> Option<Operation> {
    let (request, read_value) = match (entry.op, entry.outcome) {
        (HistoryOp::Write, Outcome::Ok | Outcome::Unknown) => {
            (RegisterOp::Write(entry.value), None)
        }
        (HistoryOp::Read, Outcome::Ok) => (RegisterOp::Read, Some(entry.value)),
        _ => return None,
    };

    let end = (entry.outcome == Outcome::Ok).then_some(entry.end_ns);
    let reply = end.map(|_| Reply { previous: read_value, revision: entry.revision });
    Some(Operation {
        client: entry.client,
        register: 0,
        request,
        start: entry.start_ns,
        end,
        reply,
    })
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;

    use super::*;

    fn entry(
        op: HistoryOp,
        value: u64,
        start_ns: u64,
        end_ns: u64,
        outcome: Outcome,
    ) -> HistoryEntry {
        HistoryEntry { client: 0, op, key: 1, value, start_ns, end_ns, outcome, revision: 0 }
    }

    fn write(value: u64, start_ns: u64, end_ns: u64) -> HistoryEntry {
        entry(HistoryOp::Write, value, start_ns, end_ns, Outcome::Ok)
    }

    fn read(value: u64, start_ns: u64, end_ns: u64) -> HistoryEntry {
        entry(HistoryOp::Read, value, start_ns, end_ns, Outcome::Ok)
    }

    fn unknown_write(value: u64, start_ns: u64, end_ns: u64) -> HistoryEntry {
        entry(HistoryOp::Write, value, start_ns, end_ns, Outcome::Unknown)
    }

    #[test]
    fn linearizable_histories_are_accepted() {
        for history in [
            vec![],
            vec![read(0, 0, 1)],
            vec![write(1, 0, 10), read(0, 1, 2), read(1, 3, 4)],
            vec![write(1, 0, 10), write(2, 0, 10), read(2, 11, 12), read(2, 13, 14)],
            vec![write(1, 0, 10), unknown_write(2, 20, 21), read(1, 22, 23), read(2, 50, 60)],
            vec![write(1, 0, 10), unknown_write(2, 20, 21), read(1, 50, 60)],
        ] {
            assert!(check_key_history(&history).is_ok(), "{history:?}");
        }
    }

    #[test]
    fn non_linearizable_histories_are_rejected() {
        for history in [
            vec![read(7, 0, 1)],
            vec![write(1, 0, 1), read(0, 2, 3)],
            vec![write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)],
            vec![write(1, 0, 10), read(1, 1, 2), read(0, 3, 4)],
            vec![write(1, 0, 10), write(2, 0, 10), read(2, 11, 12), read(1, 13, 14)],
            vec![write(1, 0, 1), unknown_write(2, 2, 3), read(2, 4, 5), read(1, 6, 7)],
        ] {
            let result = check_key_history(&history);
            assert!(
                result.is_err_and(|error| matches!(*error, CheckError::NotLinearizable { .. })),
                "{history:?}"
            );
        }
    }

    #[test]
    fn a_long_history_of_a_real_register_is_accepted() {
        let mut rng = Rng::new(5);
        let mut value = 0;
        let mut entries = Vec::new();
        // Each operation takes effect at time `step * 10`. It starts a little earlier and ends a
        // little later, so neighbouring operations overlap.
        for step in 1..2_000u64 {
            let start_ns = step * 10 - rng.below(25).min(step * 10);
            let end_ns = step * 10 + rng.below(25);
            if rng.chance(0.3) {
                value = step;
                entries.push(write(step, start_ns, end_ns));
            } else {
                entries.push(read(value, start_ns, end_ns));
            }
        }
        assert!(check_key_history(&entries).is_ok());
    }
}
