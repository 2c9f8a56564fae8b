//! The invariants of a move. The oracle reads both clusters' histories after every step, and clients report what they see.

use std::collections::{BTreeMap, BTreeSet};

use quorate_realms::kv::source::Phase;

use super::NEW;
use crate::cluster::simulated::Simulated;

/// A key and its new value, which is `None` for a deletion.
pub type Change = (Vec<u8>, Option<Vec<u8>>);

#[derive(Default)]
pub struct Oracle {
    /// The changes of each revision, as the first cluster to have it showed them.
    history: BTreeMap<u64, Vec<Change>>,
    /// The revision up to which each cluster was read, and the number of loads then.
    read: [u64; 2],
    loads: u64,
    /// Every value is written by one request only.
    values: BTreeSet<Vec<u8>>,
    refused: BTreeSet<Vec<u8>>,
    /// The highest revision that was acknowledged to any client.
    pub acknowledged: u64,
    /// Clients may use the new cluster.
    pub is_open: bool,
    counts: BTreeMap<&'static str, u64>,
}

impl Oracle {
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Both clusters must have the same revisions, without a gap. So at most one of them can have accepted each write.
    pub fn look(&mut self, sides: &[Simulated; 2]) -> Result<(), String> {
        let source = sides[NEW].newest().kv().source();
        if let Some(why) =
            source.closed.as_ref().or(source.proof.as_ref().and_then(|proof| proof.failure.as_ref()))
        {
            return Err(format!("the way back is closed, or the proof has failed: {why}"));
        }
        self.is_open = sides[NEW].machines().all(|machine| machine.kv().source().phase != Phase::None);
        for (side, cluster) in sides.iter().enumerate() {
            let kv = cluster.newest().kv();
            if side == NEW && matches!(source.phase, Phase::None | Phase::Loading) {
                continue;
            }
            if side == NEW && source.loads > self.loads {
                if kv.revision() < self.read[NEW] {
                    return Err(format!(
                        "a load has taken the copy from revision {} back to {}",
                        self.read[NEW],
                        kv.revision()
                    ));
                }
                (self.loads, self.read[NEW]) = (source.loads, kv.compacted());
            }
            let from = self.read[side].max(1);
            if kv.revision() <= from {
                continue;
            }
            let (picture, mut found) = (kv.picture(), BTreeMap::<u64, Vec<Change>>::new());
            picture.walk(&mut picture.walk_after(from), &mut { usize::MAX }, |past| {
                let value = (!past.is_deletion).then(|| past.record.value.to_vec());
                found.entry(past.revision.0).or_default().push((past.record.key.to_vec(), value));
            });
            for revision in from + 1..=kv.revision() {
                self.add(revision, found.remove(&revision).unwrap_or_default())?;
            }
            self.read[side] = kv.revision();
        }
        Ok(())
    }

    fn add(&mut self, revision: u64, changes: Vec<Change>) -> Result<(), String> {
        if self.history.contains_key(&revision) {
            return self.check_events(revision, &changes);
        }
        let values: BTreeSet<&Vec<u8>> = changes.iter().filter_map(|(_, value)| value.as_ref()).collect();
        if let Some(value) = values.into_iter().find(|value| !self.values.insert((*value).clone())) {
            return Err(format!("revision {revision} repeats the write of {}", value.escape_ascii()));
        }
        self.history.insert(revision, changes);
        Ok(())
    }

    pub fn check_events(&self, revision: u64, changes: &[Change]) -> Result<(), String> {
        let shown = |changes: &[Change]| {
            let keys = changes.iter().take(3).map(|(key, value)| {
                format!("{}={:?}", key.escape_ascii(), value.as_deref().map(String::from_utf8_lossy))
            });
            format!("{} changes, beginning with {}", changes.len(), keys.collect::<Vec<_>>().join(" "))
        };
        match self.history.get(&revision).map_or(&[][..], Vec::as_slice) {
            known if known == changes && !known.is_empty() => Ok(()),
            known => Err(format!(
                "revision {revision} has {} in one place, and {} in another",
                shown(known),
                shown(changes)
            )),
        }
    }

    pub fn on_acknowledged(&mut self, revision: u64, value: &[u8]) -> Result<(), String> {
        self.count("writes acknowledged");
        self.acknowledged = self.acknowledged.max(revision);
        match self
            .history
            .get(&revision)
            .into_iter()
            .flatten()
            .any(|(_, known)| known.as_deref() == Some(value))
        {
            true => Ok(()),
            false => Err(format!(
                "the write of {} was acknowledged, but revision {revision} lacks it",
                value.escape_ascii()
            )),
        }
    }

    pub fn on_refused(&mut self, value: Vec<u8>) {
        self.count("writes refused");
        self.refused.insert(value);
    }

    /// Returns how often each thing has happened.
    pub fn finish(&mut self) -> Result<BTreeMap<&'static str, u64>, String> {
        match self.refused.intersection(&self.values).next() {
            Some(value) => Err(format!("the write of {} was refused, and took effect", value.escape_ascii())),
            None => Ok(std::mem::take(&mut self.counts)),
        }
    }
}
