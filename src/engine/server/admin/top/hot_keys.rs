//! Finds the keys and prefixes with the most work in a set of samples.

use std::collections::BTreeMap;

use serde::Serialize;

use super::node_costs::{Sample, largest};

/// A prefix ends with one of these characters.
const SEPARATORS: [char; 2] = ['/', ':'];
/// The maximum number of prefixes of one key that are considered.
const DEPTH_MAX: usize = 8;
/// A prefix is omitted if one longer prefix or one key has this share of its work.
const EXPLAINED_SHARE: f64 = 0.9;
/// A row is omitted if it has less than this share of the samples' work. It would rest on too few
/// samples.
const SHARE_MIN: f64 = 0.005;

/// A key or a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Name<'a> {
    protocol: &'a str,
    kind: &'a str,
    key: &'a str,
}

impl<'a> Name<'a> {
    /// A leading separator is no prefix, because all paths have it.
    fn prefixes(self) -> impl Iterator<Item = Name<'a>> {
        let ends = self.key.match_indices(SEPARATORS).map(|(index, _)| index + 1);
        let ends = ends.filter(|end| *end > 1).take(DEPTH_MAX);
        ends.map(move |end| Name { key: &self.key[..end], ..self })
    }
}

#[derive(Debug, Serialize)]
pub struct KeyRow<'a> {
    #[serde(flatten)]
    name: Name<'a>,
    /// The estimated seconds of work per second.
    work: f64,
    /// The client that causes the most of this work, and its part.
    client: &'a str,
    client_work: f64,
}

/// The work of each client, for each name.
#[derive(Default)]
struct WorkByName<'a>(BTreeMap<Name<'a>, BTreeMap<&'a str, f64>>);

impl<'a> WorkByName<'a> {
    fn add(&mut self, name: Name<'a>, sample: &'a Sample) {
        let clients = self.0.entry(name).or_default();
        *clients.entry(&sample.activity.client).or_default() += sample.work;
    }

    fn into_rows(self) -> Vec<KeyRow<'a>> {
        let to_row = |(name, clients): (Name<'a>, BTreeMap<&'a str, f64>)| {
            let work = clients.values().sum();
            let (client, client_work) = clients.into_iter().max_by(|a, b| a.1.total_cmp(&b.1))?;
            Some(KeyRow { name, work, client, client_work })
        };
        self.0.into_iter().filter_map(to_row).collect()
    }
}

#[derive(Debug, Serialize)]
pub struct HotKeys<'a> {
    keys: Vec<KeyRow<'a>>,
    prefixes: Vec<KeyRow<'a>>,
}

impl<'a> HotKeys<'a> {
    /// Each of the two lists has at most `rows_max` rows.
    pub fn new(samples: &[&'a Sample], rows_max: usize) -> HotKeys<'a> {
        let mut keys = WorkByName::default();
        let mut prefixes = WorkByName::default();
        for &sample in samples {
            let activity = &sample.activity;
            let Some(key) = &activity.key else { continue };
            let name = Name { protocol: &activity.protocol, kind: &activity.kind, key };

            keys.add(name, sample);
            name.prefixes().for_each(|prefix| prefixes.add(prefix, sample));
        }

        let keys = keys.into_rows();
        let prefixes = without_explained(prefixes.into_rows(), &keys);

        let work_min = SHARE_MIN * samples.iter().map(|sample| sample.work).sum::<f64>();
        let hottest = |mut rows: Vec<KeyRow<'a>>| {
            rows.retain(|row| row.work >= work_min);
            largest(rows, rows_max, |row| row.work)
        };
        HotKeys { keys: hottest(keys), prefixes: hottest(prefixes) }
    }
}

/// Removes the prefixes that only repeat what a longer prefix or a key shows.
fn without_explained<'a>(mut prefixes: Vec<KeyRow<'a>>, keys: &[KeyRow<'a>]) -> Vec<KeyRow<'a>> {
    let mut largest_parts = BTreeMap::<Name<'a>, f64>::new();
    let mut add_part = |prefix: Name<'a>, work: f64| {
        let largest_part = largest_parts.entry(prefix).or_default();
        *largest_part = largest_part.max(work);
    };

    for row in keys {
        row.name.prefixes().for_each(|prefix| add_part(prefix, row.work));
    }
    for row in &prefixes {
        let shorter_prefixes = row.name.prefixes().filter(|prefix| *prefix != row.name);
        shorter_prefixes.for_each(|prefix| add_part(prefix, row.work));
    }

    prefixes.retain(|row| largest_parts[&row.name] < EXPLAINED_SHARE * row.work);
    prefixes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::top::node_costs::Activity;

    fn sample(client: &str, key: &str, work: f64) -> Sample {
        let activity = Activity {
            client: client.into(),
            protocol: "toy".into(),
            operation: "put".into(),
            kind: "key".into(),
            key: Some(key.into()),
        };
        Sample { activity, work }
    }

    fn summary<'a>(rows: &[KeyRow<'a>]) -> Vec<(&'a str, f64, &'a str)> {
        rows.iter().map(|row| (row.name.key, row.work, row.client)).collect()
    }

    #[test]
    fn a_shared_key_and_a_prefix_of_cold_keys_are_found() {
        let mut samples = vec![sample("ann", "/app/config", 200.0)];
        for number in 0..500 {
            samples.push(sample(&format!("client-{number}"), "/app/config", 1.0));
            samples.push(sample("bob", &format!("/queue/jobs/{number}"), 1.0));
        }

        let hot_keys = HotKeys::new(&Vec::from_iter(&samples), 10);
        assert_eq!(summary(&hot_keys.keys), [("/app/config", 700.0, "ann")]);
        assert_eq!(summary(&hot_keys.prefixes), [("/queue/jobs/", 500.0, "bob")]);
    }
}
