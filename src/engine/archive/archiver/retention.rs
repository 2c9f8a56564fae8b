//! Removes the objects that no time within the retention period needs.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;

use super::Shared;
use super::warnings::Warnings;
use crate::archive::Archive;
use crate::objects::{self, LOG, Manifest, PARTS, SNAPSHOTS};

const INTERVAL_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MAX: Duration = Duration::from_secs(600);

pub fn run(shared: &Shared) {
    let retention = shared.archiver.options.retention;
    let mut retainer = Retainer::default();
    let mut warnings = Warnings::default();

    while !shared.should_stop() {
        // Neither a wrong clock on this host nor one in the cluster shortens the period. If the
        // cluster is lost, its last days stay.
        let cluster_ms = shared.backlog.end().map_or(0, |end| end.unix_ms);
        let now_ms = quorate_runtime::wall_ms().min(cluster_ms);
        let oldest_ms = now_ms.saturating_sub(retention.as_millis() as u64);

        if let Err(error) = retainer.expire(&shared.archive, oldest_ms) {
            shared.archiver.metrics.errors.add(1);
            warnings.log(format!("old objects stay: {error:#}"));
        }
        shared.sleep((retention / 10).clamp(INTERVAL_MIN, INTERVAL_MAX));
    }
}

#[derive(Default)]
struct Retainer {
    /// No segment below this number is left. A listing of the log is expensive.
    first_segment: u64,
}

impl Retainer {
    /// Keeps the newest complete snapshot up to `oldest_ms`, and all that follows it. Manifests go
    /// first, so an interruption leaves no manifest without its objects.
    fn expire(&mut self, archive: &Archive, oldest_ms: u64) -> Result<()> {
        let ids = archive.snapshot_ids()?;
        let snapshots = archive.read_manifests(&ids)?.snapshots;
        let parts = archive.store.list(PARTS, "")?;
        let Some(newest) = snapshots.last() else { return Ok(()) };

        let old_snapshots = snapshots.iter().take_while(|snapshot| snapshot.unix_ms <= oldest_ms);
        let first_kept = old_snapshots.filter(|snapshot| is_complete(snapshot, &parts)).last();
        let first_segment = first_kept.map_or(0, |snapshot| snapshot.segment);

        remove_below(archive, SNAPSHOTS, first_segment)?;

        let kept_ids = ids.iter().filter(|id| !is_below(id, first_segment));
        remove_unused_parts(archive, &parts, kept_ids.map(String::as_str).collect(), newest)?;

        if first_segment > self.first_segment {
            remove_below(archive, LOG, first_segment)?;
            self.first_segment = first_segment;
        }
        Ok(())
    }
}

fn is_below(name: &str, segment: u64) -> bool {
    objects::split_number(name).is_some_and(|(number, _)| number < segment)
}

/// The snapshot to which the part with this name belongs.
fn snapshot_of(part: &str) -> &str {
    part.rsplit_once('-').map_or("", |(id, _)| id)
}

fn is_complete(snapshot: &Manifest, parts: &[String]) -> bool {
    let own_parts = parts.iter().filter(|part| snapshot_of(part) == snapshot.id);
    own_parts.filter(|part| !part.contains('.')).count() == snapshot.part_count as usize
}

fn remove_below(archive: &Archive, folder: &str, segment: u64) -> Result<()> {
    let names = archive.store.list(folder, "")?;
    let mut old_names = names.iter().filter(|name| is_below(name, segment));
    old_names.try_for_each(|name| archive.store.delete(&format!("{folder}/{name}")))
}

/// Removes the parts that have no manifest, except those of an upload that may still get one.
fn remove_unused_parts(
    archive: &Archive,
    parts: &[String],
    kept_ids: BTreeSet<&str>,
    newest: &Manifest,
) -> Result<()> {
    let is_unused =
        |part: &&String| is_below(part, newest.segment) && !kept_ids.contains(snapshot_of(part));
    let mut unused_parts = parts.iter().filter(is_unused);
    unused_parts.try_for_each(|part| archive.store.delete(&format!("{PARTS}/{part}")))
}
