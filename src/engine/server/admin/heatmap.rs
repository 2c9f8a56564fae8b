//! A latency heatmap of the last hour, with one histogram (a column) per ten seconds. The heatmap
//! of one kind of operation takes no memory until the first such operation, and up to 60 KiB
//! afterwards.

use std::collections::{BTreeMap, VecDeque};

use serde_json::{Value, json};

/// The time span of one column, in seconds.
pub const COLUMN_SECS: u64 = 10;
const COLUMNS: usize = 360;
/// The number of latency buckets (rows). The upper bound of each bucket is sqrt(2) times that of
/// the previous bucket.
const ROWS: usize = 40;
/// The upper bound of the first row, in nanoseconds.
const FIRST_BUCKET_NANOS: f64 = 20_000.0;
const BUCKET_FACTOR: f64 = std::f64::consts::SQRT_2;

/// The latency histogram of one time span: the number of operations in each bucket.
type Column = [u32; ROWS];

#[derive(Default)]
pub struct Heatmap {
    columns: VecDeque<Column>,
    /// The id of the newest column. A column's id is its Unix time divided by `COLUMN_SECS`, so the
    /// columns of all nodes align.
    newest_column: u64,
}

fn row_index(nanos: u64) -> usize {
    let steps = (nanos as f64 / FIRST_BUCKET_NANOS).max(1.0).log(BUCKET_FACTOR).ceil();
    (steps as usize).min(ROWS - 1)
}

impl Heatmap {
    /// Adds the samples of the second `wall_s` (Unix time). Each sample is a pair of a latency in
    /// nanoseconds and a count.
    pub fn add(&mut self, wall_s: u64, samples: &[(u64, u64)]) {
        if samples.is_empty() && self.columns.is_empty() {
            return;
        }
        self.advance_to(wall_s / COLUMN_SECS);

        let column = self.columns.back_mut().expect("`advance_to` leaves at least one column");
        for (nanos, count) in samples {
            let cell = &mut column[row_index(*nanos)];
            *cell = cell.saturating_add(u32::try_from(*count).unwrap_or(u32::MAX));
        }
    }

    /// Appends empty columns up to `current_column`, and drops those that are older than an hour.
    fn advance_to(&mut self, current_column: u64) {
        // If the clock was set back by more than an hour, the old columns are useless.
        if current_column + COLUMNS as u64 <= self.newest_column {
            self.columns.clear();
            self.newest_column = current_column;
        }

        let new_column_count = if self.columns.is_empty() {
            1
        } else {
            current_column.saturating_sub(self.newest_column)
        };
        for _ in 0..new_column_count.min(COLUMNS as u64) {
            if self.columns.len() == COLUMNS {
                self.columns.pop_front();
            }
            self.columns.push_back([0; ROWS]);
        }
        self.newest_column = self.newest_column.max(current_column);
    }

    /// Encodes the heatmap as `[[column, [row, count, row, count, ...]], ...]`, omitting empty
    /// columns and rows.
    pub fn to_json(&self) -> Value {
        let first_column = self.newest_column + 1 - self.columns.len() as u64;
        let row_counts = |column: &Column| {
            let rows = column.iter().enumerate().filter(|(_, count)| **count > 0);
            rows.flat_map(|(row, count)| [row as u32, *count]).collect::<Vec<_>>()
        };

        let columns = (first_column..)
            .zip(&self.columns)
            .map(|(column_id, column)| (column_id, row_counts(column)));
        json!(columns.filter(|(_, counts)| !counts.is_empty()).collect::<Vec<_>>())
    }
}

/// Sums the heatmaps of several nodes, and adds the axis data that the dashboard needs.
pub fn merge<'a>(heatmaps: impl Iterator<Item = &'a Value>, wall_s: u64) -> Value {
    let mut totals: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for column in heatmaps.filter_map(Value::as_array).flatten() {
        let Some(column_id) = column[0].as_u64() else { continue };
        let rows = totals.entry(column_id).or_insert_with(|| vec![0; ROWS]);
        let pairs: Vec<u64> = super::json::items(&column[1]).filter_map(Value::as_u64).collect();
        for &[row, count] in pairs.as_chunks().0 {
            if let Some(cell) = rows.get_mut(row as usize) {
                *cell += count;
            }
        }
    }

    let bounds = (0..ROWS as i32).map(|row| FIRST_BUCKET_NANOS * BUCKET_FACTOR.powi(row) / 1e9);
    json!({
        "span": COLUMN_SECS,
        "columns": COLUMNS,
        "newest": wall_s / COLUMN_SECS,
        "bounds": bounds.collect::<Vec<_>>(),
        "counts": totals.into_iter().collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_and_the_columns_of_all_nodes_are_merged() {
        let mut node_a = Heatmap::default();
        let mut node_b = Heatmap::default();
        node_a.add(1_000_000, &[]);
        assert!(node_a.columns.is_empty(), "an empty sample takes no memory");
        node_a.add(1_000_000, &[(1, 2), (1_000_000, 3)]);
        node_a.add(1_000_009, &[(1, 1)]);
        node_a.add(1_000_030, &[(u64::MAX, 1)]);
        node_b.add(1_000_005, &[(20_000, 5)]);
        let node_a = node_a.to_json();
        let node_b = node_b.to_json();
        let heatmap = merge([&node_a, &node_b].into_iter(), 1_000_040);
        let counts = heatmap["counts"].as_array().unwrap();
        assert_eq!(
            (counts.len(), &counts[0][0], &counts[0][1][0]),
            (2, &json!(100_000), &json!(8))
        );
        assert_eq!((&counts[0][1][12], &counts[1][1][ROWS - 1]), (&json!(3), &json!(1)));
        let bound = heatmap["bounds"][12].as_f64().unwrap();
        assert!((0.001..0.0015).contains(&bound), "{bound}");

        let mut full_hour = Heatmap::default();
        (0..5_000).for_each(|second| full_hour.add(second * 10, &[(1, 1)]));
        full_hour.add(49_900, &[(1, 1)]); // The clock was set back.
        let first_column = full_hour.to_json()[0][0].as_u64();
        assert_eq!(
            (full_hour.columns.len(), first_column),
            (COLUMNS, Some(5_000 - COLUMNS as u64))
        );
        full_hour.add(u64::MAX / 2, &[(1, 1)]);
        assert_eq!(
            (full_hour.columns.len(), full_hour.to_json().as_array().unwrap().len()),
            (COLUMNS, 1)
        );
        full_hour.add(7, &[(1, 1)]);
        assert_eq!((full_hour.columns.len(), full_hour.newest_column), (1, 0));
    }
}
