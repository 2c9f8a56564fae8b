//! Checks the invariants of a move. The oracle reads both clusters' histories after every step, and
//! the clients report their results to it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, anyhow, bail, ensure};
use quorate_base::meter::Meter;
use quorate_kv::move_state::Phase;
use quorate_kv::{KeyChange, Kv};

use super::TARGET;
use crate::cluster::simulated::SimCluster;

/// A key and its new value, which is `None` for a deletion.
pub type Change = (Vec<u8>, Option<Vec<u8>>);

#[derive(Default)]
pub struct Oracle {
    /// The changes of each revision, as read from the first cluster that had the revision.
    history: BTreeMap<u64, Vec<Change>>,
    /// The revision up to which the oracle has scanned each cluster.
    scanned_revisions: [u64; 2],
    /// How often the target had loaded the source's data, as of the last scan.
    load_count: u64,
    /// All values written so far. Each request writes a unique value.
    written_values: BTreeSet<Vec<u8>>,
    rejected_values: BTreeSet<Vec<u8>>,
    /// The highest revision that was acknowledged to any client.
    pub acked_revision: u64,
    /// Whether clients may use the target cluster.
    pub is_target_open: bool,
    counts: BTreeMap<&'static str, u64>,
}

impl Oracle {
    pub fn count(&mut self, label: &'static str) {
        *self.counts.entry(label).or_default() += 1;
    }

    /// Checks that both clusters have the same changes at each revision, and that neither skips a
    /// revision. This implies that at most one cluster accepted each write.
    pub fn check(&mut self, clusters: &[SimCluster; 2]) -> Result<()> {
        let move_state = clusters[TARGET].newest_state().realm::<Kv>().move_state();
        let failure =
            move_state.verification.as_ref().and_then(|verification| verification.failure.as_ref());
        if let Some(error) = move_state.close_reason.as_ref().or(failure) {
            bail!("rollback is no longer possible, or a verification has failed: {error}");
        }
        self.is_target_open = clusters[TARGET]
            .machines()
            .all(|machine| machine.realm::<Kv>().move_state().phase != Phase::None);
        for (side, cluster) in clusters.iter().enumerate() {
            let kv = cluster.newest_state().realm::<Kv>();
            if side == TARGET && matches!(move_state.phase, Phase::None | Phase::Loading) {
                continue;
            }
            if side == TARGET && move_state.loads > self.load_count {
                let old_revision = self.scanned_revisions[TARGET];
                let new_revision = kv.revision();
                ensure!(
                    new_revision >= old_revision,
                    "a reload has moved the target from revision {old_revision} back to \
                     {new_revision}"
                );
                self.load_count = move_state.loads;
                self.scanned_revisions[TARGET] = kv.compact_revision();
            }
            let scanned_revision = self.scanned_revisions[side].max(1);
            if kv.revision() <= scanned_revision {
                continue;
            }
            let view = kv.read_view();
            let mut changes_by_revision = BTreeMap::<u64, Vec<Change>>::new();
            let mut add = |change: &KeyChange<'_>| {
                let value = (!change.is_deletion).then(|| change.record.value.to_vec());
                let changes = changes_by_revision.entry(change.revision.0).or_default();
                changes.push((change.record.key.to_vec(), value));
            };

            let meter = Meter::unlimited();
            let mut cursor = view.walk_after(scanned_revision, &meter)?;
            while !view.walk(&mut cursor, usize::MAX, &meter, &mut add)? {}

            for revision in scanned_revision + 1..=kv.revision() {
                self.add(revision, changes_by_revision.remove(&revision).unwrap_or_default())?;
            }
            self.scanned_revisions[side] = kv.revision();
        }
        Ok(())
    }

    fn add(&mut self, revision: u64, changes: Vec<Change>) -> Result<()> {
        if self.history.contains_key(&revision) {
            return self.check_events(revision, &changes);
        }
        let new_values: BTreeSet<&Vec<u8>> =
            changes.iter().filter_map(|(_, value)| value.as_ref()).collect();
        if let Some(value) =
            new_values.into_iter().find(|value| !self.written_values.insert((*value).clone()))
        {
            bail!("revision {revision} repeats the write of {}", value.escape_ascii());
        }
        self.history.insert(revision, changes);
        Ok(())
    }

    pub fn check_events(&self, revision: u64, changes: &[Change]) -> Result<()> {
        let describe = |changes: &[Change]| {
            let keys = changes.iter().take(3).map(|(key, value)| {
                format!(
                    "{}={:?}",
                    key.escape_ascii(),
                    value.as_deref().map(String::from_utf8_lossy)
                )
            });
            format!(
                "{} changes, beginning with {}",
                changes.len(),
                keys.collect::<Vec<_>>().join(" ")
            )
        };
        let recorded_changes = self.changes_at(revision);
        if recorded_changes != changes || recorded_changes.is_empty() {
            bail!(
                "revision {revision} has {} in one place, and {} in another",
                describe(recorded_changes),
                describe(changes)
            );
        }
        Ok(())
    }

    fn changes_at(&self, revision: u64) -> &[Change] {
        self.history.get(&revision).map_or(&[], Vec::as_slice)
    }

    pub fn on_acknowledged(&mut self, revision: u64, value: &[u8]) -> Result<()> {
        self.count("writes acknowledged");
        self.acked_revision = self.acked_revision.max(revision);
        if !self.changes_at(revision).iter().any(|(_, recorded)| recorded.as_deref() == Some(value))
        {
            bail!(
                "the write of {} was acknowledged, but revision {revision} lacks it",
                value.escape_ascii()
            );
        }
        Ok(())
    }

    pub fn on_rejected(&mut self, value: Vec<u8>) {
        self.count("writes rejected");
        self.rejected_values.insert(value);
    }

    /// Checks that no rejected write took effect, and returns the event counts.
    pub fn finish(&mut self) -> Result<BTreeMap<&'static str, u64>> {
        match self.rejected_values.intersection(&self.written_values).next() {
            Some(value) => {
                Err(anyhow!("the write of {} was rejected, but took effect", value.escape_ascii()))
            }
            None => Ok(std::mem::take(&mut self.counts)),
        }
    }
}
