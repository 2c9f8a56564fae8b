//! Proves that an archive restores, by replaying all of it.

use anyhow::{Result, bail, ensure};
use quorate_api::Realms;
use quorate_base::Index;

use crate::archive::{Archive, Catalog};
use crate::objects::{self, Manifest};
use crate::replay::{Replay, Target};

/// A snapshot and the log up to the next one, or up to the end of the run.
#[derive(Clone, Copy, Debug)]
pub struct Verified<'a> {
    pub snapshot: &'a Manifest,
    pub end_index: Index,
    pub end_unix_ms: u64,
    /// The digest of the state at the end.
    pub digest: u128,
    /// The number of digests from members that have matched on the way.
    pub digest_count: u64,
    /// Whether a gap follows.
    pub has_gap: bool,
}

/// Loads each of `snapshots`, and replays the log after it. The chain must be unbroken, and the
/// state must have the digests that the members have reported, and that of the next snapshot.
pub fn verify(
    archive: &Archive,
    catalog: &Catalog,
    snapshots: &[Manifest],
    realms: &Realms,
    mut on_verified: impl FnMut(&Verified<'_>),
) -> Result<()> {
    if let Some(bad_object) = catalog.bad_manifests.first() {
        bail!("{bad_object}; put back a copy, or remove it");
    }
    let location = archive.location();
    ensure!(!snapshots.is_empty(), "{location} has no snapshot; see the archiver's log");

    let mut expected = None;
    for (position, snapshot) in snapshots.iter().enumerate() {
        let mut replay = Replay::from_snapshot(archive, catalog, realms, snapshot)?;
        ensure!(
            expected.is_none_or(|state| state == (replay.base, replay.machine.digest())),
            "{location}/{} differs from the state that the log before it leads to; report this",
            objects::manifest_name(&snapshot.id)
        );

        let later = snapshots.get(position + 1);
        let next = later.filter(|next| next.run == snapshot.run);
        let target = next.map_or(Target::Latest, |next| Target::Batch(Index(next.index)));
        replay.advance(target, &mut |_| Ok(()))?;

        let digest = replay.machine.digest();
        expected = next.map(|_| (replay.base, digest));
        on_verified(&Verified {
            snapshot,
            end_index: replay.base.index,
            end_unix_ms: replay.unix_ms,
            digest,
            digest_count: replay.digest_count,
            has_gap: later.is_some() && next.is_none(),
        });
    }
    Ok(())
}
