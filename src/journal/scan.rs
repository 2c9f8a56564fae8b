//! Reads the log from a disk in large pieces, and collects the contents of all frames. Decides nothing yet.

use std::collections::{BTreeMap, HashSet};

use quorate_base::planted::{self, Bug};
use quorate_base::ports::{File, Media};
use quorate_base::{BlockMut, Build, Chain, Index, PAGE};

use crate::frame::{self, BadFrame, Frame, HEADS_MAX, Kind};
use crate::layout::{Params, Place, STATE_SLOTS};
use crate::superblock::Super;
use crate::{BatchHead, OpenError};

/// Read-ahead for sequential access.
const AHEAD: usize = 1 << 20;

/// A run of empty slots counts as the end of the frames if it is this many in-flight windows long. Power loss cannot leave such a
/// gap.
const GAP: u32 = 4;

/// Reads a file's pages through a buffer, so that a log of small batches is not read page by page.
pub(crate) struct Window<'a, M> {
    media: &'a mut M,
    file: File,
    pages: u32,
    start: u32,
    held: u32,
    buffer: BlockMut,
    /// Pages that could not be read; they are returned as zeros, and so count as damaged.
    pub unreadable: u64,
}

impl<'a, M: Media> Window<'a, M> {
    pub fn new(media: &'a mut M) -> Window<'a, M> {
        Window {
            media,
            file: File::Super,
            pages: 0,
            start: 0,
            held: 0,
            buffer: BlockMut::zeroed(0),
            unreadable: 0,
        }
    }

    /// Returns `count` pages from `page` on, or fewer at the end of the file.
    pub fn pages(&mut self, file: File, end: u32, page: u32, count: u32) -> &[u8] {
        let count = count.min(end.saturating_sub(page));
        let inside = file == self.file && page >= self.start && page + count <= self.start + self.held;
        if !inside {
            // When reading backwards, the pages before this one are needed next, and the end of the batch that starts there.
            let back = file == self.file && page < self.start;
            let start = if back { page.saturating_sub((AHEAD / PAGE / 2) as u32) } else { page };
            let count = (page - start + count).max((AHEAD / PAGE) as u32);
            self.fill(file, end, start, count.min(end.saturating_sub(start)));
        }
        let from = (page - self.start) as usize * PAGE;
        &self.buffer.bytes()[from..from + count as usize * PAGE]
    }

    fn fill(&mut self, file: File, end: u32, page: u32, count: u32) {
        (self.file, self.pages, self.start, self.held) = (file, end, page, count);
        let bytes = count as usize * PAGE;
        if self.buffer.len() < bytes {
            self.buffer = BlockMut::zeroed(bytes);
        }
        let into = &mut self.buffer.bytes_mut()[..bytes];
        if self.media.read(file, u64::from(page) * PAGE as u64, into).is_ok() {
            return;
        }
        // Read page by page, so that a bad sector does not spoil its neighbours.
        for nth in 0..count as usize {
            let into = &mut self.buffer.bytes_mut()[nth * PAGE..(nth + 1) * PAGE];
            if self.media.read(file, (page as u64 + nth as u64) * PAGE as u64, into).is_err() {
                into.fill(0);
                self.unreadable += 1;
            }
        }
    }
}

/// The latest frame's record of an index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Word {
    pub head: BatchHead,
    pub place: Place,
    /// Era and index of that frame: a higher rank overrides a lower one.
    pub rank: (u64, Index),
}

/// The state of a segment file according to its frames.
#[derive(Clone, Copy, Debug)]
pub struct FileSeen {
    pub file: u32,
    /// Sequence number of its newest use; 0 if no frame is intact.
    pub sequence: u64,
    pub first: Index,
    pub frames: u32,
    pub bad_frames: u32,
    /// The state slot with the newest intact state frame.
    pub state_newest: u32,
    pub state_watermark: Index,
}

#[derive(Debug, Default)]
pub(crate) struct Testimony {
    pub files: Vec<FileSeen>,
    /// All known eras, ascending, with the index after which each began.
    pub eras: BTreeMap<u64, Index>,
    pub words: BTreeMap<Index, Word>,
    /// Indices whose own frame is intact in its slot, with the frame's era and the batch's chain.
    pub own: BTreeMap<Index, (u64, Chain)>,
    /// Chains of batches that were cut.
    pub dead: HashSet<Chain>,
    /// Every batch up to here has been durable, even if it is damaged now.
    pub watermark: Index,
    /// Every batch up to here was known to be committed.
    pub commit: Index,
    pub last: Index,
    pub max_sequence: u64,
    pub frames: u64,
    pub bad_frames: u64,
    pub unreadable: u64,
}

impl Testimony {
    /// Frames of `era` count only up to here: a later era began after this index.
    pub fn limit(&self, era: u64) -> Index {
        self.eras.range(era + 1..).map(|(_, &after)| after).min().unwrap_or(Index(u64::MAX))
    }
}

/// Reads the header zones of all segment files: completely, or each up to the end of its frames.
///
/// Frames are written in the order of their slots. After a long run of slots without a frame of the segment's current use
/// there are no more frames, unless the disk lost more adjacent writes than were ever in flight. Two checks detect that case,
/// too: the next segment's first frames repeat the heads before them, and if one of these heads is in the part that was
/// skipped, the whole zone is read. The newest segment has no successor, so it is always read completely.
pub(crate) fn testimony(
    media: &mut impl Media,
    sup: &Super,
    params: &Params,
    files: &[u32],
    whole: bool,
) -> Result<Testimony, OpenError> {
    let mut all = Testimony { eras: sup.older.iter().copied().collect(), ..Testimony::default() };
    all.eras.insert(sup.era, sup.after);
    let mut window = Window::new(media);
    let hasty = planted::is(Bug::EndAtFirstGap);
    let gap = match whole {
        true => u32::MAX,
        false if hasty => 1,
        false => GAP * params.window_batches,
    };
    // Collect the segments' uses and the eras first: they determine which frames still count.
    let read = files.iter().map(|&file| read_frames(&mut window, sup, params, file, gap));
    let mut zones = read.collect::<Result<Vec<Zone>, _>>()?;
    let newest = zones.iter().map(|zone| zone.seen.sequence).max().unwrap_or_default();
    for nth in 0..zones.len() {
        let zone = &zones[nth];
        let ended = zone.end == params.header_slots || hasty;
        if !ended && (zone.seen.sequence == newest || zones.iter().any(|other| other.tells_more_of(zone))) {
            zones[nth] = read_frames(&mut window, sup, params, files[nth], u32::MAX)?;
        }
    }
    let mut frames = Vec::new();
    for Zone { seen, frames: of_file, .. } in zones {
        all.frames += u64::from(seen.frames);
        all.bad_frames += u64::from(seen.bad_frames);
        all.max_sequence = all.max_sequence.max(seen.sequence);
        all.files.push(seen);
        frames.extend(of_file);
    }
    for (frame, _) in &frames {
        all.eras.insert(frame.era, frame.after);
    }
    all.watermark = sup.watermark.max(sup.marks.commit).max(sup.marks.base.index);
    all.commit = sup.marks.commit;
    for (frame, heads) in &frames {
        take_word(&mut all, params, frame, heads);
    }
    all.last = all.last.max(all.watermark);
    all.unreadable = window.unreadable;
    Ok(all)
}

type Heads = Vec<(BatchHead, Place)>;

/// The frames of a segment's current use.
struct Zone {
    seen: FileSeen,
    frames: Vec<(Frame, Heads)>,
    /// The first slot that was not read.
    end: u32,
}

impl Zone {
    /// Whether the first frames of this segment, which repeat the heads before them, name a batch of the other segment's
    /// current use in a slot that was not read.
    fn tells_more_of(&self, other: &Zone) -> bool {
        let heads = self.frames.iter().take(HEADS_MAX).flat_map(|(_, heads)| heads);
        let (file, first) = (other.seen.file, other.seen.first.0);
        heads.into_iter().any(|(head, place)| {
            place.file == file
                && place.slot >= other.end
                && head.index.0 + u64::from(STATE_SLOTS) == first + u64::from(place.slot)
        })
    }
}

/// Reads the slots of a file, up to a gap of `gap` slots without a frame of its newest use. If anything is damaged, reads all
/// slots.
fn read_frames<M: Media>(
    window: &mut Window<M>,
    sup: &Super,
    params: &Params,
    file: u32,
    gap: u32,
) -> Result<Zone, OpenError> {
    let name = File::Segment(file);
    let mut seen = FileSeen {
        file,
        sequence: 0,
        first: Index(0),
        frames: 0,
        bad_frames: 0,
        state_newest: 1,
        state_watermark: Index(0),
    };
    let mut frames: Vec<(Frame, Heads)> = Vec::new();
    let unreadable = window.unreadable;
    // After the last slot with a frame of the newest use.
    let mut behind = 0;
    for slot in 0..params.header_slots {
        if slot - behind >= gap && seen.bad_frames == 0 && window.unreadable == unreadable {
            return Ok(Zone { seen, frames, end: slot });
        }
        let page = window.pages(name, params.segment_pages(), slot, 1);
        let offset = u64::from(slot) * PAGE as u64;
        let frame = match Frame::decode(page) {
            Ok(frame) => frame,
            Err(BadFrame::Blank) => continue,
            Err(BadFrame::Damaged) => {
                seen.bad_frames += 1;
                continue;
            }
            Err(BadFrame::Version(found)) => {
                let (known, wrote, here) = (frame::VERSION, sup.build, Build::this());
                return Err(OpenError::Format { file: name, offset, found, known, wrote, here });
            }
        };
        if frame.cluster != sup.cluster {
            let (found, expected) = (frame.cluster, sup.cluster);
            return Err(OpenError::OtherCluster { file: name, offset, found, expected });
        }
        if frame.node != sup.node {
            return Err(OpenError::OtherNode { file: name, offset, found: frame.node, expected: sup.node });
        }
        if frame.era > sup.era || frame.generation > sup.generation {
            return Err(OpenError::RolledBack { file: name, offset });
        }
        if (frame.file, frame.slot) != (file, slot) {
            seen.bad_frames += 1; // A misdirected write, or a copied piece of the file.
            continue;
        }
        if frame.sequence > seen.sequence {
            // A newer use of this file: the frames so far belong to an older one.
            frames.clear();
            seen =
                FileSeen { sequence: frame.sequence, first: frame.first, frames: 0, state_newest: 1, ..seen };
            seen.state_watermark = Index(0);
        }
        if frame.sequence < seen.sequence {
            continue;
        }
        seen.frames += 1;
        behind = slot + 1;
        if slot < STATE_SLOTS && (frame.era, frame.index) >= newest_state(&frames) {
            seen.state_newest = slot;
            seen.state_watermark = frame.watermark;
        }
        let heads = frame.heads(page).collect();
        frames.push((frame, heads));
    }
    Ok(Zone { seen, frames, end: params.header_slots })
}

fn newest_state(frames: &[(Frame, Heads)]) -> (u64, Index) {
    let states = frames.iter().filter(|(frame, _)| frame.kind == Kind::State);
    states.map(|(frame, _)| (frame.era, frame.index)).max().unwrap_or_default()
}

fn take_word(all: &mut Testimony, params: &Params, frame: &Frame, heads: &Heads) {
    let limit = all.limit(frame.era);
    all.watermark = all.watermark.max(frame.watermark.min(limit));
    all.commit = all.commit.max(frame.commit.min(limit));
    let own = frame.kind == Kind::Batch;
    if own && frame.index <= limit {
        all.last = all.last.max(frame.index);
        if let Some((head, _)) = heads.first() {
            let own = all.own.entry(frame.index).or_insert((frame.era, head.chain));
            if frame.era > own.0 {
                *own = (frame.era, head.chain);
            }
        }
    }
    for (head, place) in heads {
        if !place.is_within(params) {
            continue;
        }
        if head.index > limit {
            all.dead.insert(head.chain);
            continue;
        }
        let rank = (frame.era, frame.index);
        let word = Word { head: *head, place: *place, rank };
        let known = all.words.entry(head.index).or_insert(word);
        if rank > known.rank {
            *known = word;
        }
    }
}

/// Whether any segment was ever written to: then its first frames are not blank.
pub(crate) fn has_log(media: &mut impl Media, files: &[(File, u64)]) -> bool {
    let mut window = Window::new(media);
    files.iter().filter(|(file, _)| matches!(file, File::Segment(_))).any(|(file, bytes)| {
        let end = (bytes / PAGE as u64) as u32;
        window.pages(*file, end, 0, STATE_SLOTS + 1).iter().any(|&byte| byte != 0)
    })
}
