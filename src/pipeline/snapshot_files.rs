//! Finds the snapshot files of a data directory at the start, and those that the state can be loaded from.
//!
//! Only the beginning and the end of each file are read here. Loading a file shows whether it is intact, and if it is not, the
//! next one is tried. So each file is read in full only once, and none is removed before a state is loaded.

use std::sync::Arc;

use quorate_base::ports::{File, Media};
use quorate_base::{BlockMut, Build, ClusterId, Index, PAGE};
use quorate_journal::pages::{self, Root};
use quorate_journal::parcel::Base;
use quorate_journal::snapshot::{self, BadSnapshot, Sealed};
use quorate_journal::{Log, OpenError};
use quorate_state::snapshot as state;

/// The snapshots to load from, and the files to keep until that is done.
#[derive(Debug, Default)]
pub struct SnapshotFiles {
    /// Sealed snapshots from which the log continues, the oldest first.
    pub fit: Vec<Found>,
    /// The indexes of all others.
    pub rest: Vec<Index>,
    /// All files. If there are two for one index, the better one comes last.
    pub files: Vec<File>,
    pub pages: PageFiles,
}

/// The files that checkpoints consist of.
#[derive(Debug, Default)]
pub struct PageFiles {
    /// The number and the length of each page file.
    pub files: Vec<(u32, u64)>,
    /// The snapshot files that are roots.
    pub roots: Vec<(File, Arc<Root>)>,
    /// The snapshot files that were not read, or could not be read. Each of them may be a root.
    pub unread: Vec<File>,
}

/// A sealed snapshot file: where the log continues, its length or the size of its checkpoint, and the root if it is one.
pub type Found = (Base, u64, Option<Arc<Root>>);

/// Looks at every snapshot file. If the only usable ones have a format that this build does not know, nothing is damaged: the
/// error names the build that can start here.
pub fn look(media: &mut impl Media, cluster: ClusterId, log: &Log) -> Result<SnapshotFiles, OpenError> {
    let all = media.files()?;
    let mut files: Vec<File> = all.iter().map(|(file, _)| *file).collect();
    files.retain(|file| file.snapshot().is_some());
    files.sort_by_key(|file| (file.snapshot(), matches!(file, File::Twin(_))));
    let mut snapshot_files = SnapshotFiles::default();
    let number =
        |&(file, len): &(File, u64)| if let File::Pages(nth) = file { Some((nth, len)) } else { None };
    snapshot_files.pages.files = all.iter().filter_map(number).collect();
    let mut foreign = None;
    while let Some(file) = files.first().copied() {
        let index = file.snapshot().expect("all others were left out");
        let of_index = files.iter().take_while(|file| file.snapshot() == Some(index)).count();
        let mut pair: Vec<File> = files.drain(..of_index).collect();
        if let [first, second] = pair[..]
            && is_better(media, cluster, first, second)
        {
            pair.reverse();
        }
        let best = *pair.last().expect("there is at least one entry");
        snapshot_files.pages.unread.extend(pair.iter().filter(|file| **file != best));
        snapshot_files.files.extend(pair);
        match sealed(media, cluster, best) {
            Ok((base, length, root)) => {
                snapshot_files.pages.roots.extend(root.clone().map(|root| (best, root)));
                match continues(log, &base) {
                    true => snapshot_files.fit.push((base, length, root)),
                    false => snapshot_files.rest.push(index),
                }
            }
            Err(why) => {
                tracing::warn!("{why}");
                snapshot_files.pages.unread.push(best);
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

/// Compares two files for one index. That case is rare, so `first` may be read in full. A damaged file is still better than a
/// half-fetched one. The worse file will be overwritten, so a single failed read must not decide.
fn is_better(media: &mut impl Media, cluster: ClusterId, first: File, second: File) -> bool {
    (0..2).any(|_| snapshot::check_file(media, cluster, first, |_| {}).is_ok())
        || (0..2).all(|_| snapshot::look(media, cluster, second).is_err())
}

/// Reads the beginning and the end of a snapshot file, or all of a root. Repeats a read that fails: the fault may be transient.
pub fn sealed(media: &mut impl Media, cluster: ClusterId, file: File) -> Result<Found, BadSnapshot> {
    read_sealed(media, cluster, file).or_else(|_| read_sealed(media, cluster, file))
}

fn read_sealed(media: &mut impl Media, cluster: ClusterId, file: File) -> Result<Found, BadSnapshot> {
    let Sealed { trailer, base } = snapshot::look(media, cluster, file)?;
    let mut first = BlockMut::zeroed(PAGE);
    media.read(file, 0, first.bytes_mut())?;
    // A root must not be taken for a snapshot because of a fault in the reading.
    if state::format_of(first.bytes()).is_none() {
        media.read(file, 0, first.bytes_mut())?;
    }
    let (known, wrote, here) = (pages::VERSION, trailer.build, Build::this());
    if let Some(found) =
        state::format_of(first.bytes()).filter(|found| ![state::VERSION, known].contains(found))
    {
        return Err(BadSnapshot::Version { file, found, known, wrote, here });
    }
    let damaged = |what| BadSnapshot::Damaged { file, what };
    let base = base.ok_or(damaged("its seal does not record where the log continues"))?;
    if Root::length_of(first.bytes()).is_none() {
        return Ok((base, trailer.length, None));
    }
    let mut bytes = BlockMut::zeroed(trailer.length as usize);
    media.read(file, 0, bytes.bytes_mut())?;
    let root = Root::decode(bytes.bytes()).filter(|root| root.index == base.index);
    let root = root.ok_or(damaged("it is the root of a checkpoint, and fails its checksum"))?;
    Ok((base, root.bytes(), Some(Arc::new(root))))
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
