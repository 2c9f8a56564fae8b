//! Recovery: decides for each slot what is on this disk, and what this node may tell others about it.
//!
//! A slot is *present* if its body is intact and is the batch that the latest frame names. A slot is *cut*, and the log ends
//! before it, only if power loss explains all damage: body and frame are both bad, above every durable watermark, and within
//! the window that may have been in flight. Any other damaged slot is *unknown*: there was a batch, and this node never claims
//! that there was none. With a single voter no other copy exists: an unknown slot above the watermark is cut, one below it
//! stops the server.
//!
//! A batch below the watermark whose own frame is intact counts as present without a look at its body, since this disk has
//! confirmed both as durable. If the body has rotted since, the next read (for `apply`, or for a lagging follower) detects
//! it, as it does when a batch rots after recovery. Reading the whole log, of which gigabytes may be kept for followers, took
//! seconds. Tools read every body. A single voter cannot get another copy, so it reads those that no snapshot covers.
//!
//! Opening rewrites damaged frames of intact bodies, then the superblock, with a new boot count and a new era that begins at
//! the end of this log. A crash between any two of these writes does not change what the next recovery decides.

use std::collections::BTreeSet;

use quorate_base::planted::{self, Bug};
use quorate_base::ports::{DiskFault, File, Media};
use quorate_base::{Block, BlockMut, Chain, ClusterId, Epoch, Index, MemberId, NodeId, PAGE};

use crate::layout::{Params, Place, STATE_SLOTS, Segment, pages};
use crate::log::{Held, Log, Slot, SlotState};
use crate::parcel::{Base, Marks};
use crate::scan::{self, FileSeen, Testimony, Window, Word};
use crate::superblock::{self, FILE_BYTES, Super};
use crate::{BATCH_MAX, Batch, BatchHead, OpenError, flag, snapshot};

/// An opened directory: what this node knows before it sends any message.
#[derive(Debug)]
pub struct Opened {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Including this boot, which is already durable.
    pub marks: Marks,
    /// To be passed to `Store::new`. Its `slots` are all live indices, from `first` to `last`.
    pub log: Log,
    /// Snapshot files present, sealed or not; `snapshot::check` verifies them.
    pub snapshots: Vec<Index>,
    pub report: Report,
}

/// Recovery's findings, for the operator's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub segments: usize,
    pub free_segments: usize,
    pub present: u64,
    pub unknown: Vec<Index>,
    /// The log was ended after this index: the batches above it had never been acknowledged.
    pub cut: Option<Cut>,
    /// Damaged frames of intact bodies that were rewritten.
    pub frames_healed: u64,
    pub bad_frames: u64,
    pub bad_supers: u64,
    pub unreadable_pages: u64,
    pub watermark: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cut {
    pub after: Index,
    /// Dropped slots, from the first bad one to the last one known.
    pub slots: u64,
    /// With a single voter: the first dropped slot was above the watermark, but had an intact frame, so it may once have been
    /// whole.
    pub unproven: bool,
}

/// The expected owner of the directory. `None` is not checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct Expect {
    pub cluster: Option<ClusterId>,
    pub node: Option<NodeId>,
}

/// Recovery's decisions about a disk. Nothing has been written yet.
#[derive(Debug)]
pub struct Examined {
    pub sup: Super,
    pub log: Log,
    pub files: Vec<FileSeen>,
    pub snapshots: Vec<Index>,
    pub report: Report,
    /// Present batches whose own frame is damaged.
    heal: Vec<Index>,
    /// Intact bodies directly after the log's end that would continue it.
    ghosts: Vec<Place>,
    /// Segment files that were made, but that the superblock does not count.
    uncounted: Vec<File>,
}

/// Opens a data directory for a new boot: examines it, heals frames, then increases the boot count. `chance` must be a new
/// random number for each call.
pub fn open(
    media: &mut impl Media,
    params: &Params,
    expect: Expect,
    chance: u64,
) -> Result<Opened, OpenError> {
    let Examined { sup, mut log, snapshots, report, heal, ghosts, uncounted, .. } =
        judge(media, params, expect, true)?;
    for file in uncounted {
        media.remove(file)?;
    }
    // Heal the frames first, still in the old era. Once a new era begins, every batch needs its own frame: otherwise the frame
    // of a batch that was cut earlier could count in its place.
    for index in heal {
        let write = log.frame_again(index);
        media.write(write.file, write.offset, &write.block)?;
    }
    // Erase batches that were cut, so that they cannot come back. So far a later frame names another batch in their place, but
    // that frame will not count in the next era.
    for place in ghosts {
        media.write(File::Segment(place.file), place.body_offset(), &BlockMut::zeroed(PAGE).freeze())?;
    }
    let mut next = sup.successor();
    next.marks.boot = next.marks.boot.next(chance);
    next.marks.commit = log.commit;
    if planted::is(Bug::PromiseAtOpen) {
        (next.marks.promised, next.marks.vote) = (Epoch(next.marks.promised.0 + 1), None);
    }
    next.begin_era(log.last());
    next.watermark = log.watermark();
    next.recycled = log.start().index;
    next.window_batches = params.window_batches;
    log.params.window_batches = params.window_batches;
    next.write(media)?;
    let marks = next.marks.clone();
    log.sup = next;
    Ok(Opened { cluster: log.sup.cluster, node: log.sup.node, marks, log, snapshots, report })
}

/// Examines a data directory without writing, and reads every byte of it.
pub fn examine(media: &mut impl Media, params: &Params, expect: Expect) -> Result<Examined, OpenError> {
    judge(media, params, expect, false)
}

/// `trusting`: do not read bodies that are below the watermark and have intact frames.
fn judge(
    media: &mut impl Media,
    params: &Params,
    expect: Expect,
    trusting: bool,
) -> Result<Examined, OpenError> {
    if !planted::is(Bug::ReadBeforeLanded) {
        media.settle()?;
    }
    let files = media.files()?;
    let length = |file: File| files.iter().find(|(name, _)| *name == file).map(|(_, length)| *length);
    match length(File::Super) {
        Some(have) if have < FILE_BYTES => {
            return Err(OpenError::Truncated { file: File::Super, have, need: FILE_BYTES });
        }
        Some(_) => {}
        None => {
            let other = files.iter().map(|(file, _)| *file).find(|file| matches!(file, File::Segment(_)));
            return Err(other.map_or(OpenError::NotFormatted, |file| OpenError::SuperMissing { file }));
        }
    }
    let copies = superblock::read(media);
    let sup = match superblock::choose(&copies) {
        Err(OpenError::Unfinished) if scan::has_log(media, &files) => {
            let why = "it is all zeros, though its log is not";
            return Err(OpenError::SuperDamaged { offset: 0, why });
        }
        chosen => chosen?,
    };
    check_owner(&sup, expect)?;
    let params = sup.params(params);
    params.check().map_err(OpenError::Params)?;
    let segments: Vec<u32> = (0..sup.files).collect();
    for &nth in &segments {
        let (file, need) = (File::Segment(nth), params.segment_bytes);
        match length(file) {
            None => return Err(OpenError::Missing { file }),
            Some(have) if have < need => return Err(OpenError::Truncated { file, have, need }),
            Some(_) => {}
        }
    }
    // After a crash between making a segment file and counting it in the superblock, the file is unused.
    let uncounted = files.iter().map(|(file, _)| *file);
    let uncounted =
        uncounted.filter(|file| matches!(file, File::Segment(nth) if *nth >= sup.files)).collect();
    let snapshots = files.iter().filter_map(|(file, _)| file.snapshot());
    let snapshots: Vec<Index> = snapshots.collect::<BTreeSet<_>>().into_iter().collect();
    let covered = if was_alone(&sup) { newest_sealed(media, sup.cluster, &files) } else { Index(0) };
    let seen = scan::testimony(media, &sup, &params, &segments, !trusting || was_alone(&sup))?;
    let mut judge = Judge {
        sup: &sup,
        params: &params,
        seen: &seen,
        covered,
        media: Window::new(media),
        trusted: Index(0),
    };
    judge.trusted = match (trusting, judge.is_alone()) {
        (false, _) => Index(0),
        (true, true) => seen.watermark.min(covered),
        (true, false) => seen.watermark,
    };
    let mut verdict = judge.all()?;
    let ghosts = judge.ghosts(&verdict);
    verdict.unreadable += judge.media.unreadable;
    let log = table(sup.clone(), &params, &seen, &mut verdict, &segments);
    let report = Report {
        segments: log.segments.len(),
        free_segments: log.free.len(),
        present: log.slots().filter(|slot| slot.is_present()).count() as u64,
        unknown: log.slots().filter(|slot| !slot.is_present()).map(|slot| slot.index).collect(),
        cut: verdict.cut,
        frames_healed: verdict.heal.len() as u64,
        bad_frames: seen.bad_frames,
        bad_supers: copies.iter().filter(|copy| copy.is_err()).count() as u64,
        unreadable_pages: verdict.unreadable + seen.unreadable,
        watermark: seen.watermark,
    };
    Ok(Examined { sup, log, files: seen.files, snapshots, report, heal: verdict.heal, ghosts, uncounted })
}

fn check_owner(sup: &Super, expect: Expect) -> Result<(), OpenError> {
    let (file, offset) = (File::Super, 0);
    match expect {
        Expect { cluster: Some(expected), .. } if expected != sup.cluster => {
            Err(OpenError::OtherCluster { file, offset, found: sup.cluster, expected })
        }
        Expect { node: Some(expected), .. } if expected != sup.node => {
            Err(OpenError::OtherNode { file, offset, found: sup.node, expected })
        }
        _ => Ok(()),
    }
}

/// The index of the newest sealed snapshot.
fn newest_sealed(media: &mut impl Media, cluster: ClusterId, files: &[(File, u64)]) -> Index {
    let sealed =
        |&(file, _): &(File, u64)| file.snapshot().filter(|_| snapshot::look(media, cluster, file).is_ok());
    files.iter().filter_map(sealed).max().unwrap_or_default()
}

/// Whether this node was the only voter when the superblock was written.
fn was_alone(sup: &Super) -> bool {
    sup.marks.config.is_alone(MemberId { id: sup.node, incarnation: sup.marks.incarnation })
}

#[derive(Debug, Default)]
struct Verdict {
    start: Base,
    held: Vec<Held>,
    cut: Option<Cut>,
    heal: Vec<Index>,
    unreadable: u64,
}

struct Judge<'a, M> {
    sup: &'a Super,
    params: &'a Params,
    seen: &'a Testimony,
    /// Up to here a snapshot of a single voter covers its batches, so a damaged one is not lost. The snapshot was made from
    /// batches on the disk, so none of them is a torn write.
    covered: Index,
    media: Window<'a, M>,
    /// Up to here, a body with an intact frame is not read.
    trusted: Index,
}

impl<M: Media> Judge<'_, M> {
    fn all(&mut self) -> Result<Verdict, OpenError> {
        let base = self.sup.marks.base;
        let mut out = Verdict { start: base, ..Verdict::default() };
        self.below(base, &mut out);
        self.above(base, &mut out)?;
        if planted::is(Bug::NackCorruptSlot) {
            while out.held.pop_if(|held| !held.slot.is_present()).is_some() {}
        }
        Ok(out)
    }

    /// Batches that the snapshot covers: kept for followers that lag, back to the first damaged one.
    fn below(&mut self, base: Base, out: &mut Verdict) {
        let mut at = base.index;
        let mut chain = base.chain;
        let mut kept = Vec::new();
        while let Some(word) = self.seen.words.get(&at).copied().filter(|word| word.head.chain == chain) {
            if at < self.sup.recycled || !self.is_whole(&word) {
                break;
            }
            if !self.has_own(&word) {
                out.heal.push(at);
            }
            kept.push(held(at, Some(word.head), SlotState::Present, Some(word.place)));
            chain = word.head.prev;
            at = at.prev();
        }
        // The oldest batch only provides the log's start: index, epoch and chain.
        if let Some(oldest) = kept.pop() {
            let head = oldest.slot.head.expect("just put there");
            out.heal.retain(|&index| index != head.index);
            out.start = Base::of(&head);
        }
        out.held.extend(kept.into_iter().rev());
    }

    fn above(&mut self, base: Base, out: &mut Verdict) -> Result<(), OpenError> {
        let single = self.is_alone();
        let in_flight = u64::from(self.params.window_batches);
        let watermark = self.seen.watermark;
        let mut chain = Some(base.chain);
        let mut index = base.index.next();
        loop {
            let expected = index <= self.seen.last;
            let word = self.seen.words.get(&index).copied();
            let near = index.0 <= watermark.0 + in_flight || planted::is(Bug::IgnoreWatermark);
            let found = match word {
                Some(word) if self.follows(&word.head, chain, index) && self.is_whole(&word) => Some(word),
                Some(_) => None,
                // No frame names it. Its body may still be in its place, after its predecessor.
                None => self.unannounced(index, chain, out),
            };
            if let Some(word) = found {
                if !self.has_own(&word) {
                    out.heal.push(index);
                }
                chain = Some(word.head.chain);
                out.held.push(held(index, Some(word.head), SlotState::Present, Some(word.place)));
            } else if !expected {
                return Ok(());
            } else {
                let covered = single && index <= self.covered;
                let torn = index > watermark && !covered || planted::is(Bug::IgnoreWatermark);
                let own = word.is_some_and(|word| self.has_own(&word));
                if (torn && near && (!own || single)) || planted::is(Bug::CutAtFirstBadSum) {
                    let slots = self.seen.last.0 - index.prev().0;
                    out.cut = Some(Cut { after: index.prev(), slots, unproven: own });
                    return Ok(());
                }
                if single && !covered {
                    let place = word.map_or(Place { file: 0, slot: 0, page: 0 }, |word| word.place);
                    let (file, offset) = (File::Segment(place.file), place.body_offset());
                    return Err(OpenError::Lost { index, file, offset });
                }
                let head = word.map(|word| word.head);
                chain = head.map(|head| head.chain);
                let state = SlotState::Unknown { torn };
                out.held.push(held(index, head, state, word.map(|word| word.place)));
            }
            index = index.next();
        }
    }

    /// Whether this node is the only voter, as far as it knows: its log has no later configuration.
    fn is_alone(&self) -> bool {
        let since = self.sup.marks.config_at;
        let later = |word: &Word| word.head.flags & flag::CONFIG != 0 && word.head.index > since;
        was_alone(self.sup) && !self.seen.words.values().any(later)
    }

    fn has_own(&self, word: &Word) -> bool {
        self.seen.own.get(&word.head.index).is_some_and(|(_, chain)| *chain == word.head.chain)
    }

    fn follows(&self, head: &BatchHead, chain: Option<Chain>, index: Index) -> bool {
        head.index == index
            && (chain.is_none_or(|chain| chain == head.prev) || planted::is(Bug::SkipChainCheck))
    }

    /// Whether the body is where the frames say, and is the batch that they name. Bodies of configurations are always read:
    /// the start needs them, and nothing else would detect the damage.
    fn is_whole(&mut self, word: &Word) -> bool {
        let known = word.head.index <= self.trusted && self.has_own(word);
        if known && word.head.flags & flag::CONFIG == 0 {
            return true;
        }
        let there = self.body(word.head.index, word.place);
        there.is_some_and(|head| head == word.head || planted::is(Bug::SkipPositionCheck))
    }

    /// The intact batch of this cluster at a place, if `index` belongs there in the current use of the file.
    fn body(&mut self, index: Index, place: Place) -> Option<BatchHead> {
        let (file, end) = (File::Segment(place.file), self.params.segment_pages());
        let seen = self.seen.files.iter().find(|seen| seen.file == place.file)?;
        let in_step = seen.sequence == 0 || seen.first.0 + u64::from(place.slot - STATE_SLOTS) == index.0;
        if !in_step || !place.is_within(self.params) {
            return None;
        }
        let head = BatchHead::decode(self.media.pages(file, end, place.page, 1)).ok()?;
        let bytes = self.media.pages(file, end, place.page, pages(head.length));
        let batch = bytes.get(..head.length as usize)?;
        (head.cluster == self.sup.cluster).then(|| Batch::check(batch).ok())?
    }

    /// Looks for a batch whose frame is lost, together with all later frames that would name it: after its predecessor, and at
    /// the start of a segment that begins with this index.
    fn unannounced(&mut self, index: Index, chain: Option<Chain>, out: &Verdict) -> Option<Word> {
        let next = self.seen.words.get(&index.next()).map(|word| word.head.prev);
        self.places(index, out).into_iter().find_map(|place| {
            let head = self.body(index, place)?;
            let fits = self.follows(&head, chain, index)
                && (next.is_none_or(|next| next == head.chain) || planted::is(Bug::SkipChainCheck))
                && (!self.seen.dead.contains(&head.chain) || planted::is(Bug::SkipChainCheck));
            fits.then_some(Word { head, place, rank: (0, Index(0)) })
        })
    }

    /// The possible places of the batch after the last held one.
    fn places(&self, index: Index, out: &Verdict) -> Vec<Place> {
        let mut places = Vec::new();
        let before = out.held.last().and_then(|held| Some((held.place?, held.slot.head?)));
        if let Some((place, head)) = before {
            places.push(Place { slot: place.slot + 1, page: place.page + pages(head.length), ..place });
        }
        let begins = |file: &&FileSeen| file.sequence > 0 && file.first == index;
        for file in self.seen.files.iter().filter(begins) {
            places.push(Place { file: file.file, slot: STATE_SLOTS, page: self.params.header_slots });
        }
        places
    }

    /// Batches that were cut earlier and whose bodies are still there after the end of the log.
    fn ghosts(&mut self, out: &Verdict) -> Vec<Place> {
        let last = out.held.last().map_or(out.start.index, |held| held.slot.index);
        let chain = out.held.last().map_or(Some(out.start.chain), |held| Some(held.slot.head?.chain));
        let mut places = self.places(last.next(), out);
        places.retain(|&place| {
            self.body(last.next(), place).is_some_and(|head| self.follows(&head, chain, last.next()))
        });
        places
    }
}

fn held(index: Index, head: Option<BatchHead>, state: SlotState, place: Option<Place>) -> Held {
    Held { slot: Slot { index, head, state }, place }
}

/// Builds the table: segments in use, in order; the other files are free.
fn table(sup: Super, params: &Params, seen: &Testimony, verdict: &mut Verdict, files: &[u32]) -> Log {
    let used: BTreeSet<u32> = verdict.held.iter().filter_map(|held| Some(held.place?.file)).collect();
    let mut next_sequence = seen.max_sequence + 1;
    let mut segments: Vec<Segment> = Vec::new();
    for &file in &used {
        let known = seen.files.iter().find(|seen| seen.file == file).filter(|seen| seen.sequence > 0);
        // Slots follow the index, so any batch of the file determines its first index.
        let any = verdict.held.iter().find(|held| held.place.is_some_and(|place| place.file == file));
        let (index, slot) = any
            .and_then(|held| Some((held.slot.index, held.place?.slot)))
            .expect("the segment holds a batch");
        let first = Index(index.0 + u64::from(STATE_SLOTS) - u64::from(slot));
        let sequence = match known {
            Some(seen) if seen.first == first => seen.sequence,
            // All frames of this use are lost: a new number distinguishes the healed frames from old ones in the file.
            _ => {
                next_sequence += 1;
                next_sequence - 1
            }
        };
        let state_slot = known.map_or(0, |seen| 1 - seen.state_newest);
        segments.push(Segment { file, sequence, first, state_slot });
    }
    segments.sort_by_key(|segment| segment.first);
    let behind = sup.marks.base.index.next();
    let above = segments.len() - segments.iter().skip(1).filter(|segment| segment.first <= behind).count();
    let mut log = Log {
        params: *params,
        start: verdict.start,
        held: std::mem::take(&mut verdict.held).into(),
        segments: segments.into(),
        free: files.iter().copied().filter(|file| !used.contains(file)).collect(),
        files: sup.files,
        next_sequence,
        first_sequence: next_sequence - above as u64,
        recent: Default::default(),
        durable: Index(0),
        floor: seen.watermark,
        commit: seen.commit,
        sup,
    };
    log.durable = log.first_unknown().map_or(log.last(), Index::prev);
    log.floor = log.floor.min(log.last());
    log.recall();
    log
}

impl Log {
    pub fn first_unknown(&self) -> Option<Index> {
        self.slots().find(|slot| !slot.is_present()).map(|slot| slot.index)
    }

    /// Reads batches from `from` on, about `bytes`, before the event loop runs: `apply` replays them. Stops before the first
    /// batch that is not present.
    pub fn read(&self, media: &mut impl Media, from: Index, bytes: usize) -> Result<Vec<Batch>, DiskFault> {
        let mut batches: Vec<Batch> = Vec::new();
        let (mut index, mut total) = (from, 0);
        while total < bytes {
            let Some(held) = self.held(index).filter(|held| held.slot.is_present()) else { break };
            let (Some(head), Some(place)) = (held.slot.head, held.place) else { break };
            let file = File::Segment(place.file);
            let mut block = BlockMut::zeroed(pages(head.length) as usize * PAGE);
            media.read(file, place.body_offset(), block.bytes_mut())?;
            let batch = Batch::open(Block::copy_of(&block.bytes()[..head.length as usize]));
            let batch = batch.ok().filter(|batch| *batch.head() == head).ok_or_else(|| DiskFault {
                operation: "read",
                file,
                offset: place.body_offset(),
                reason: format!("batch {index} was intact a moment ago and now fails its checksum"),
            })?;
            total += batch.block().len();
            batches.push(batch);
            index = index.next();
        }
        Ok(batches)
    }
}

const _: () = assert!(BATCH_MAX.is_multiple_of(PAGE));
