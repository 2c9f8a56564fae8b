//! Latencies over the last hour: a histogram for every ten seconds. Each kind of operation takes 60 KiB from its first use.

use std::collections::{BTreeMap, VecDeque};

use serde_json::{Value, json};

/// Seconds of a column, and the number of columns.
pub const SPAN: u64 = 10;
const COLUMNS: usize = 360;
/// The upper bound of each row is sqrt(2) times that of the row before. The first row has all faster operations.
const ROWS: usize = 40;
/// The upper bound of the first row, in nanoseconds.
const FIRST: f64 = 20_000.0;
const STEP: f64 = std::f64::consts::SQRT_2;

/// The number of operations in each row.
type Column = [u32; ROWS];

#[derive(Default)]
pub struct Hour {
    columns: VecDeque<Column>,
    /// The number of the newest column, counted from 1970, so that the columns of all nodes match.
    newest: u64,
}

fn row(nanos: u64) -> usize {
    let steps = (nanos as f64 / FIRST).max(1.0).log(STEP).ceil();
    (steps as usize).min(ROWS - 1)
}

impl Hour {
    /// Adds the operations of one second: pairs of nanoseconds and a count.
    pub fn add(&mut self, wall_s: u64, took: &[(u64, u64)]) {
        if took.is_empty() && self.columns.is_empty() {
            return;
        }
        let now = wall_s / SPAN;
        // If the clock was set back by more than an hour, the old columns are useless.
        if now + COLUMNS as u64 <= self.newest {
            self.columns.clear();
            self.newest = now;
        }
        let missing = if self.columns.is_empty() { 1 } else { now.saturating_sub(self.newest) };
        for _ in 0..missing.min(COLUMNS as u64) {
            if self.columns.len() == COLUMNS {
                self.columns.pop_front();
            }
            self.columns.push_back([0; ROWS]);
        }
        self.newest = self.newest.max(now);
        let column = self.columns.back_mut().expect("there is one from the first operation on");
        for (nanos, count) in took {
            let place = &mut column[row(*nanos)];
            *place = place.saturating_add((*count).min(u64::from(u32::MAX)) as u32);
        }
    }

    /// `[[column, [row, count, row, count, ...]], ...]`, without empty columns and rows.
    pub fn shown(&self) -> Value {
        let first = self.newest + 1 - self.columns.len() as u64;
        let pairs = |column: &Column| {
            let rows = column.iter().enumerate().filter(|(_, count)| **count > 0);
            rows.flat_map(|(row, count)| [row as u32, *count]).collect::<Vec<_>>()
        };
        let all = (first..).zip(&self.columns).map(|(number, column)| (number, pairs(column)));
        json!(all.filter(|(_, pairs)| !pairs.is_empty()).collect::<Vec<_>>())
    }
}

/// Adds up the columns of several nodes, and adds what a page needs to draw them.
pub fn gathered<'a>(all: impl Iterator<Item = &'a Value>, wall_s: u64) -> Value {
    let mut sum: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for column in all.filter_map(Value::as_array).flatten() {
        let Some(number) = column[0].as_u64() else { continue };
        let rows = sum.entry(number).or_insert_with(|| vec![0; ROWS]);
        let pairs: Vec<u64> = column[1].as_array().into_iter().flatten().filter_map(Value::as_u64).collect();
        for pair in pairs.chunks_exact(2) {
            if let Some(place) = rows.get_mut(pair[0] as usize) {
                *place += pair[1];
            }
        }
    }
    let bounds = (0..ROWS as i32).map(|row| FIRST * STEP.powi(row) / 1e9);
    json!({
        "span": SPAN,
        "columns": COLUMNS,
        "newest": wall_s / SPAN,
        "bounds": bounds.collect::<Vec<_>>(),
        "counts": sum.into_iter().collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_and_the_columns_of_all_nodes_are_merged() {
        let (mut one, mut other) = (Hour::default(), Hour::default());
        one.add(1_000_000, &[]);
        assert!(one.columns.is_empty(), "an empty sample takes no memory");
        one.add(1_000_000, &[(1, 2), (1_000_000, 3)]);
        one.add(1_000_009, &[(1, 1)]);
        one.add(1_000_030, &[(u64::MAX, 1)]);
        other.add(1_000_005, &[(20_000, 5)]);
        let (one, other) = (one.shown(), other.shown());
        let all = gathered([&one, &other].into_iter(), 1_000_040);
        let counts = all["counts"].as_array().unwrap();
        assert_eq!((counts.len(), &counts[0][0], &counts[0][1][0]), (2, &json!(100_000), &json!(8)));
        assert_eq!((&counts[0][1][12], &counts[1][1][ROWS - 1]), (&json!(3), &json!(1)));
        let bound = all["bounds"][12].as_f64().unwrap();
        assert!((0.001..0.0015).contains(&bound), "{bound}");

        let mut long = Hour::default();
        (0..5_000).for_each(|second| long.add(second * 10, &[(1, 1)]));
        long.add(49_900, &[(1, 1)]); // The clock was set back.
        let first = long.shown()[0][0].as_u64();
        assert_eq!((long.columns.len(), first), (COLUMNS, Some(5_000 - COLUMNS as u64)));
        long.add(u64::MAX / 2, &[(1, 1)]);
        assert_eq!((long.columns.len(), long.shown().as_array().unwrap().len()), (COLUMNS, 1));
        long.add(7, &[(1, 1)]);
        assert_eq!((long.columns.len(), long.newest), (1, 0));
    }
}
