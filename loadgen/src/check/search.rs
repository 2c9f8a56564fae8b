//! Converts the history of one key for the linearizability search of `quorate_checker`.

use quorate_checker::{Ask, Operation, Refusal, Reply, linearizable};

use crate::check::history::{Deed, Line, Outcome};

/// The search gives up after this many states.
const STATES_MAX: usize = 300_000;

/// Checks the history of one key. Ignores failed operations and local reads. Unknown writes may or may not have taken effect.
pub fn judge(lines: &[Line]) -> Result<(), Box<Refusal>> {
    linearizable(&lines.iter().filter_map(operation).collect::<Vec<_>>(), STATES_MAX)
}

fn operation(line: &Line) -> Option<Operation> {
    let (ask, before) = match (line.op, line.outcome) {
        (Deed::Write, Outcome::Ok | Outcome::Unknown) => (Ask::Write(line.value), None),
        (Deed::Read, Outcome::Ok) => (Ask::Read, Some(line.value)),
        _ => return None,
    };
    let end = (line.outcome == Outcome::Ok).then_some(line.end_ns);
    let reply = end.map(|_| Reply { before, revision: line.revision });
    Some(Operation { client: line.client, register: 0, ask, start: line.start_ns, end, reply })
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;

    use super::*;

    fn line(op: Deed, value: u64, start_ns: u64, end_ns: u64, outcome: Outcome) -> Line {
        Line { client: 0, op, key: 1, value, start_ns, end_ns, outcome, revision: 0 }
    }

    fn write(value: u64, from: u64, to: u64) -> Line {
        line(Deed::Write, value, from, to, Outcome::Ok)
    }

    fn read(value: u64, from: u64, to: u64) -> Line {
        line(Deed::Read, value, from, to, Outcome::Ok)
    }

    #[test]
    fn known_good_histories() {
        for good in [
            vec![],
            vec![read(0, 0, 1)],
            vec![write(1, 0, 10), read(0, 1, 2), read(1, 3, 4)],
            vec![write(1, 0, 10), write(2, 0, 10), read(2, 11, 12), read(2, 13, 14)],
            vec![
                write(1, 0, 10),
                line(Deed::Write, 2, 20, 21, Outcome::Unknown),
                read(1, 22, 23),
                read(2, 50, 60),
            ],
            vec![write(1, 0, 10), line(Deed::Write, 2, 20, 21, Outcome::Unknown), read(1, 50, 60)],
        ] {
            assert!(judge(&good).is_ok(), "{good:?}");
        }
    }

    #[test]
    fn known_bad_histories() {
        for bad in [
            vec![read(7, 0, 1)],
            vec![write(1, 0, 1), read(0, 2, 3)],
            vec![write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)],
            vec![write(1, 0, 10), read(1, 1, 2), read(0, 3, 4)],
            vec![write(1, 0, 10), write(2, 0, 10), read(2, 11, 12), read(1, 13, 14)],
            vec![write(1, 0, 1), line(Deed::Write, 2, 2, 3, Outcome::Unknown), read(2, 4, 5), read(1, 6, 7)],
        ] {
            assert!(judge(&bad).is_err_and(|why| matches!(*why, Refusal::NotLinearizable { .. })), "{bad:?}");
        }
    }

    #[test]
    fn a_long_history_of_a_real_register_is_accepted() {
        let mut rng = Rng::new(5);
        let (mut value, mut lines) = (0, Vec::new());
        // A write or read takes effect at time `at * 10` and lasts around it, so neighbours overlap.
        for at in 1..2_000u64 {
            let (from, to) = (at * 10 - rng.below(25).min(at * 10), at * 10 + rng.below(25));
            if rng.chance(0.3) {
                value = at;
                lines.push(write(at, from, to));
            } else {
                lines.push(read(value, from, to));
            }
        }
        assert!(judge(&lines).is_ok());
    }
}
