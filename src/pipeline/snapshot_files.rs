//! Finds the snapshot files of a data directory at the start, and those that the state can be loaded from.
//!
//! Only the beginning and the end of each file are read here. Loading a file shows whether it is intact, and if it is not, the
//! next one is tried. So each file is read in full only once, and none is removed before a state is loaded.

use quorate_base::ports::{File, Media};
use quorate_base::{BlockMut, Build, ClusterId, Index, PAGE};
use quorate_journal::parcel::Base;
use quorate_journal::snapshot::{self, BadSnapshot, Sealed};
use quorate_journal::{Log, OpenError};
use quorate_state::snapshot as state;

/// The snapshots to load from, and the files to keep until that is done.
#[derive(Debug, Default)]
pub struct SnapshotFiles {
    /// Sealed snapshots from which the log continues, with their lengths, the oldest first.
    pub fit: Vec<(Base, u64)>,
    /// The indexes of all others.
    pub rest: Vec<Index>,
    /// All files. If there are two for one index, the better one comes last.
    pub files: Vec<File>,
}

/// Looks at every snapshot file. If the only usable ones have a format that this build does not know, nothing is damaged: the
/// error names the build that can start here.
pub fn look(media: &mut impl Media, cluster: ClusterId, log: &Log) -> Result<SnapshotFiles, OpenError> {
    let mut files: Vec<File> = media.files()?.iter().map(|(file, _)| *file).collect();
    files.retain(|file| file.snapshot().is_some());
    files.sort_by_key(|file| (file.snapshot(), matches!(file, File::Twin(_))));
    let mut snapshot_files = SnapshotFiles::default();
    let mut foreign = None;
    while let Some(file) = files.first().copied() {
        let index = file.snapshot().expect("all others were left out");
        let of_index = files.iter().take_while(|file| file.snapshot() == Some(index)).count();
        let mut pair: Vec<File> = files.drain(..of_index).collect();
        // Two files for one index are rare, so one of them may be read twice. A damaged file is still better than a half-fetched
        // one.
        let is_whole = |media: &mut _, file| snapshot::check_file(media, cluster, file, |_| {}).is_ok();
        if pair.len() == 2 && (is_whole(media, pair[0]) || snapshot::look(media, cluster, pair[1]).is_err()) {
            pair.reverse();
        }
        let best = *pair.last().expect("there is at least one entry");
        snapshot_files.files.extend(pair);
        match sealed(media, cluster, best) {
            Ok((base, length)) if continues(log, &base) => snapshot_files.fit.push((base, length)),
            Ok(_) => snapshot_files.rest.push(index),
            Err(why) => {
                tracing::warn!("{why}");
                if matches!(why, BadSnapshot::Version { .. }) && index >= log.sup().marks.base.index {
                    foreign = Some(why);
                }
                snapshot_files.rest.push(index);
            }
        }
    }
    match foreign {
        Some(why) if snapshot_files.fit.is_empty() && log.sup().marks.base.index.0 > 0 => Err(why.into()),
        _ => Ok(snapshot_files),
    }
}

fn sealed(media: &mut impl Media, cluster: ClusterId, file: File) -> Result<(Base, u64), BadSnapshot> {
    let Sealed { trailer, base } = snapshot::look(media, cluster, file)?;
    let mut first = BlockMut::zeroed(PAGE);
    media.read(file, 0, first.bytes_mut())?;
    let (known, wrote, here) = (state::VERSION, trailer.build, Build::this());
    if let Some(found) = state::format_of(first.bytes()).filter(|&found| found != known) {
        return Err(BadSnapshot::Version { file, found, known, wrote, here });
    }
    let damaged = BadSnapshot::Damaged { file, what: "its seal does not record where the log continues" };
    Ok((base.ok_or(damaged)?, trailer.length))
}

/// Whether the log continues from that snapshot: it is the log's base, or the log has the batch after which it was taken.
fn continues(log: &Log, base: &Base) -> bool {
    let own = log.sup().marks.base;
    let head = |index: Index| log.slot(index).and_then(|slot| slot.head);
    match base.index.cmp(&own.index) {
        std::cmp::Ordering::Less => false,
        std::cmp::Ordering::Equal => base.chain == own.chain,
        std::cmp::Ordering::Greater => match head(base.index) {
            Some(head) => head.chain == base.chain,
            None => head(base.index.next()).is_some_and(|next| next.prev == base.chain),
        },
    }
}
