//! The superblock: what a node must never forget, in four copies of two generations.
//!
//! A new generation overwrites the older pair of copies, one copy after the other, and contains the hash of its predecessor. So a
//! crash leaves the previous generation intact and tears at most one copy; even if any single copy is damaged as well, the newest
//! generation can be read. Writing both copies at once would save a flush, but with a torn pair and one rotten copy of the other
//! pair it would be impossible to tell which generation is the newest.

use quorate_base::planted::{self, Bug};
use quorate_base::ports::{File, Media};
use quorate_base::{
    Block, BlockMut, BootCount, Build, Chain, ClusterId, Epoch, Incarnation, Index, MemberId, Membership,
    NodeId, PAGE, sum,
};

use crate::OpenError;
use crate::layout::Params;
use crate::parcel::{Base, Marks};

/// Bytes of a copy: enough for 16 members with keys and addresses of 255 bytes, and a plan of 12 steps.
pub const COPY: usize = 2 * PAGE;
pub const COPIES: usize = 4;
pub const FILE_BYTES: u64 = (COPY * COPIES) as u64;

const MAGIC: u32 = u32::from_le_bytes(*b"QSUP");
/// Version 3 added the build that wrote the copy.
pub const VERSION: u16 = 3;
const ERAS: usize = 224;
/// How many earlier eras are kept.
const ERAS_MAX: usize = 8;
/// At the same offset in every format: a build that cannot read the rest names the one that can.
const BUILD: usize = ERAS + 16 * ERAS_MAX;
const FIXED: usize = BUILD + 32;

/// The contents of one generation.
///
/// ```text
///   0 magic u32 | 4 crc u32 over the rest | 8 version u16 | 10 copy u16 | 12 length u32 in use
///  16 cluster u128 | 32 node u8, vote u8, zero | 40 generation u64 | 48 parent u128 | 64 era u64 | 72 after u64
///  80 segment_bytes u64 | 88 header_slots u32 | 92 window_batches u32 | 96 promised u64 | 104 history u64
/// 112 commit u64 | 120 base index u64 | 128 base epoch u64 | 136 base ticks u64 | 144 base chain u128
/// 160 config_at u64 | 168 boot u64 | 176 recycled u64 | 184 watermark u64 |
/// 192 files u32 | 196 eras u32 | 200 incarnation u64 | 208 vote's incarnation u64 | 216 zero
/// 224 eras: (era u64, after u64) x 8 | 352 build, 24 bytes | 376 zero | 384 configuration
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Super {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub generation: u64,
    /// Hash of the previous generation.
    pub parent: u128,
    /// The newest era, and the index after which it began: see `Frame::era`.
    pub era: u64,
    pub after: Index,
    /// Earlier eras that began below all later ones; frames may no longer record them.
    pub older: Vec<(u64, Index)>,
    pub segment_bytes: u64,
    pub header_slots: u32,
    pub window_batches: u32,
    /// Batches up to here were recycled. A change of this field alone does not cause a write.
    pub recycled: Index,
    /// Every batch up to here has been durable: damage there came later.
    pub watermark: Index,
    /// The number of segment files that may have been written to. If one of them is missing or too short, data is lost.
    pub files: u32,
    pub marks: Marks,
    /// The build that wrote this generation.
    pub build: Build,
}

/// Why a copy cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadCopy {
    Blank,
    /// No magic number: torn, rotten, or not written by quorate.
    Strange,
    Damaged,
    /// An unknown format version, and the build that wrote it.
    Version(u16, Build),
}

impl Super {
    pub fn encode(&self, copy: u16) -> Block {
        let mut config = Vec::new();
        self.marks.config.encode(&mut config);
        let length = FIXED + config.len();
        assert!(length <= COPY, "a configuration of {} bytes does not fit the superblock", config.len());
        let mut block = BlockMut::zeroed(COPY);
        let out = block.bytes_mut();
        let marks = &self.marks;
        out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[8..10].copy_from_slice(&VERSION.to_le_bytes());
        out[10..12].copy_from_slice(&copy.to_le_bytes());
        out[12..16].copy_from_slice(&(length as u32).to_le_bytes());
        out[16..32].copy_from_slice(&self.cluster.0.to_le_bytes());
        out[32] = self.node.0;
        let vote = marks.vote.unwrap_or_default();
        out[33] = vote.id.0;
        out[48..64].copy_from_slice(&self.parent.to_le_bytes());
        out[88..92].copy_from_slice(&self.header_slots.to_le_bytes());
        out[196..200].copy_from_slice(&(self.older.len() as u32).to_le_bytes());
        for (nth, (era, after)) in self.older.iter().enumerate() {
            out[ERAS + nth * 16..][..8].copy_from_slice(&era.to_le_bytes());
            out[ERAS + nth * 16 + 8..][..8].copy_from_slice(&after.0.to_le_bytes());
        }
        out[192..196].copy_from_slice(&self.files.to_le_bytes());
        out[92..96].copy_from_slice(&self.window_batches.to_le_bytes());
        out[144..160].copy_from_slice(&marks.base.chain.0.to_le_bytes());
        let numbers = [
            (40, self.generation),
            (64, self.era),
            (72, self.after.0),
            (80, self.segment_bytes),
            (96, marks.promised.0),
            (104, marks.history.0),
            (112, marks.commit.0),
            (120, marks.base.index.0),
            (128, marks.base.epoch.0),
            (136, marks.base.ticks.0),
            (160, marks.config_at.0),
            (168, marks.boot.0),
            (176, self.recycled.0),
            (184, self.watermark.0),
            (200, marks.incarnation.0),
            (208, vote.incarnation.0),
        ];
        for (at, number) in numbers {
            out[at..at + 8].copy_from_slice(&number.to_le_bytes());
        }
        out[BUILD..BUILD + Build::LENGTH].copy_from_slice(self.build.bytes());
        out[FIXED..length].copy_from_slice(&config);
        let crc = sum::crc32c(&out[8..]);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        block.freeze()
    }

    pub fn decode(bytes: &[u8], copy: u16) -> Result<Super, BadCopy> {
        let Some(bytes) = bytes.first_chunk::<COPY>() else { return Err(BadCopy::Damaged) };
        let u16_at = |at: usize| u16::from_le_bytes(bytes[at..at + 2].try_into().unwrap());
        let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap());
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        let u128_at = |at: usize| u128::from_le_bytes(bytes[at..at + 16].try_into().unwrap());
        if u32_at(0) != MAGIC {
            let blank = bytes.iter().all(|&byte| byte == 0);
            return Err(if blank { BadCopy::Blank } else { BadCopy::Strange });
        }
        if u32_at(4) != sum::crc32c(&bytes[8..]) {
            return Err(BadCopy::Damaged);
        }
        if u16_at(8) != VERSION {
            return Err(BadCopy::Version(u16_at(8), Build::at(&bytes[BUILD..])));
        }
        let length = u32_at(12) as usize;
        let eras = u32_at(196) as usize;
        if u16_at(10) != copy || !(FIXED..=COPY).contains(&length) || eras > ERAS_MAX {
            return Err(BadCopy::Damaged);
        }
        let mut rest = &bytes[FIXED..length];
        let config = Membership::decode(&mut rest).ok_or(BadCopy::Damaged)?;
        Ok(Super {
            cluster: ClusterId(u128_at(16)),
            node: NodeId(bytes[32]),
            generation: u64_at(40),
            parent: u128_at(48),
            era: u64_at(64),
            after: Index(u64_at(72)),
            older: (0..eras).map(|n| (u64_at(ERAS + n * 16), Index(u64_at(ERAS + n * 16 + 8)))).collect(),
            segment_bytes: u64_at(80),
            header_slots: u32_at(88),
            window_batches: u32_at(92),
            recycled: Index(u64_at(176)),
            watermark: Index(u64_at(184)),
            files: u32_at(192),
            build: Build::at(&bytes[BUILD..]),
            marks: Marks {
                promised: Epoch(u64_at(96)),
                vote: Some(MemberId { id: NodeId(bytes[33]), incarnation: Incarnation(u64_at(208)) })
                    .filter(|vote| vote.id.0 != 0),
                history: Epoch(u64_at(104)),
                commit: Index(u64_at(112)),
                base: Base {
                    index: Index(u64_at(120)),
                    epoch: Epoch(u64_at(128)),
                    chain: Chain(u128_at(144)),
                    ticks: quorate_base::Nanos(u64_at(136)),
                },
                config,
                config_at: Index(u64_at(160)),
                incarnation: Incarnation(u64_at(200)),
                boot: BootCount(u64_at(168)),
            },
        })
    }

    /// The hash by which the next generation refers to this one; the same for both copies. It leaves out the members' keys:
    /// release 0.2.0 ignores them, and the generations that it writes must still continue this one.
    pub fn hash(&self) -> u128 {
        let marks = Marks { config: self.marks.config.without_keys(), ..self.marks.clone() };
        let block = Super { marks, ..self.clone() }.encode(0);
        sum::hash128(&block[12..])
    }

    /// The next generation, to be changed and written.
    pub fn successor(&self) -> Super {
        let (generation, parent) = (self.generation + 1, self.hash());
        Super { generation, parent, build: Build::this(), ..self.clone() }
    }

    /// Sets a new end of the log: batches above `after` from earlier eras are no longer part of it.
    pub fn begin_era(&mut self, after: Index) {
        self.older.push((self.era, self.after));
        self.older.retain(|older| older.1 < after);
        let surplus = self.older.len().saturating_sub(ERAS_MAX);
        self.older.drain(..surplus);
        self.era += 1;
        self.after = after;
    }

    /// The two copies to write this generation to: one after the other, never both at once.
    pub fn copies(&self) -> [u16; 2] {
        let pair = match planted::is(Bug::OverwriteSuperblock) {
            false => (self.generation % 2) as u16 * 2,
            true => 0,
        };
        [pair, pair + 1]
    }

    pub fn offset(copy: u16) -> u64 {
        u64::from(copy) * COPY as u64
    }

    /// Writes both copies; only for use before the event loop runs.
    pub fn write(&self, media: &mut impl Media) -> Result<(), OpenError> {
        for copy in self.copies() {
            media.write(File::Super, Super::offset(copy), &self.encode(copy))?;
        }
        Ok(())
    }

    pub fn params(&self, run: &Params) -> Params {
        Params {
            segment_bytes: self.segment_bytes,
            header_slots: self.header_slots,
            window_batches: self.window_batches,
            ..*run
        }
    }
}

/// The four copies as they were read.
pub type Copies = [Result<Super, BadCopy>; COPIES];

/// Reads all copies. A copy on a bad sector counts as damaged.
pub fn read(media: &mut impl Media) -> Copies {
    std::array::from_fn(|copy| {
        let mut block = BlockMut::zeroed(COPY);
        match media.read(File::Super, Super::offset(copy as u16), block.bytes_mut()) {
            Ok(()) => Super::decode(block.bytes(), copy as u16),
            Err(_) => Err(BadCopy::Damaged),
        }
    })
}

/// Chooses the generation to use: the newest, if both its copies are intact, or if one is and the previous generation has an
/// intact copy that it continues. Then one torn write and one damaged copy explain all missing copies. With fewer intact copies
/// there may have been a newer generation, and `choose` fails instead of guessing.
///
/// Two boots may each have written a generation of the same number, if the first write was torn and the second boot did not see
/// it. If a copy from the first boot reappears, it is the older one.
pub fn choose(copies: &Copies) -> Result<Super, OpenError> {
    for (copy, found) in copies.iter().enumerate() {
        if let Err(BadCopy::Version(found, build)) = found {
            let (file, offset, known) = (File::Super, Super::offset(copy as u16), VERSION);
            let (found, wrote) = (*found, *build);
            return Err(OpenError::Format { file, offset, found, known, wrote, here: Build::this() });
        }
    }
    if copies.iter().all(|copy| copy == &Err(BadCopy::Blank)) {
        return Err(OpenError::Unfinished);
    }
    if copies.iter().all(|copy| matches!(copy, Err(BadCopy::Strange | BadCopy::Blank))) {
        return Err(OpenError::Strange { file: File::Super, offset: 0 });
    }
    let good = || copies.iter().flatten();
    let damaged = |why| OpenError::SuperDamaged { offset: first_bad(copies), why };
    if planted::is(Bug::OldestSuperblock) {
        return good().min_by_key(|copy| copy.generation).cloned().ok_or(damaged("no copy is intact"));
    }
    let age = |copy: &&Super| (copy.generation, copy.marks.boot);
    let newest = good().max_by_key(age).ok_or(damaged("no copy is intact"))?;
    let same = good().filter(|copy| *copy == newest).count();
    if good().any(|copy| age(&copy) == age(&newest) && copy != newest) {
        return Err(damaged("two copies of one generation differ"));
    }
    let before = || good().filter(|copy| copy.generation + 1 == newest.generation);
    if before().any(|copy| copy.hash() != newest.parent) {
        return Err(damaged("the newest generation does not continue the one before"));
    }
    match same {
        2 => Ok(newest.clone()),
        1 if before().next().is_some() => Ok(newest.clone()),
        _ => Err(damaged("too few copies are intact to know which is the newest")),
    }
}

fn first_bad(copies: &Copies) -> u64 {
    Super::offset(copies.iter().position(Result::is_err).unwrap_or(0) as u16)
}

#[cfg(test)]
mod tests {
    use quorate_base::{Fingerprint, MEMBERS_MAX, Member, Plan, Role, STEPS_MAX, Step};

    use super::*;
    use crate::Params;
    use crate::test_disk::TestDisk;

    fn disk() -> TestDisk {
        let mut disk = TestDisk::default();
        let config = Membership::of_voters(3);
        let me = MemberId { id: NodeId(2), incarnation: Incarnation(2) };
        crate::format(&mut disk, ClusterId(5), me, config, BootCount(0), &Params::tiny()).unwrap();
        disk
    }

    fn tear(disk: &mut TestDisk, block: &Block, copy: u16, sectors: std::ops::Range<usize>) {
        let at = Super::offset(copy) as usize + sectors.start * 512;
        let bytes = &block.padded()[sectors.start * 512..sectors.end * 512];
        disk.files.get_mut(&File::Super).unwrap()[at..at + bytes.len()].copy_from_slice(bytes);
    }

    fn spoil(disk: &mut TestDisk, copy: u16) {
        disk.files.get_mut(&File::Super).unwrap()[Super::offset(copy) as usize + 100] ^= 4;
    }

    /// After one crash and one damaged copy, either the last acknowledged generation is read, or the one that was being written.
    #[test]
    fn one_torn_write_and_one_damaged_copy_are_survived() {
        for generations in 0..3 {
            for stage in 0..4 {
                for spoilt in 0..5 {
                    let mut disk = disk();
                    let mut acked = choose(&read(&mut disk)).unwrap();
                    for _ in 0..generations {
                        acked = acked.successor();
                        acked.write(&mut disk).unwrap();
                    }
                    let mut next = acked.successor();
                    next.marks.promised = Epoch(9);
                    let [first, second] = next.copies();
                    // The stages: no write, the first copy torn, the first copy whole, the second copy torn.
                    let whole = COPY / 512;
                    for (copy, sectors) in
                        [(first, 0..[0, 3, whole, whole][stage]), (second, 0..[0, 0, 0, 1][stage])]
                    {
                        let sectors = if sectors.end == 1 { 0..1 } else { sectors };
                        tear(&mut disk, &next.encode(copy), copy, sectors);
                    }
                    if spoilt < 4 {
                        spoil(&mut disk, spoilt);
                    }
                    let chosen = choose(&read(&mut disk)).unwrap();
                    assert!(chosen == acked || chosen == next, "{generations} {stage} {spoilt}");
                }
            }
        }
    }

    #[test]
    fn a_lost_write_of_either_copy_is_survived() {
        for lost in 0..2 {
            let mut disk = disk();
            let next = choose(&read(&mut disk)).unwrap().successor();
            let copy = next.copies()[1 - lost];
            disk.write(File::Super, Super::offset(copy), &next.encode(copy)).unwrap();
            assert_eq!(choose(&read(&mut disk)).unwrap(), next);
        }
    }

    /// A crash left a generation in one copy. That copy was damaged when the next boot wrote its own generation of the same
    /// number. Then the disk lost a write that it had confirmed, and the earlier copy reappeared.
    #[test]
    fn an_earlier_boots_generation_does_not_count_against_a_later_ones() {
        for back in 0..2 {
            let mut disk = disk();
            let acked = choose(&read(&mut disk)).unwrap();
            let mut torn = acked.successor();
            torn.marks.promised = Epoch(9);
            let mut next = acked.successor();
            next.marks.boot.0 += 1;
            next.write(&mut disk).unwrap();
            let copy = next.copies()[back];
            tear(&mut disk, &torn.encode(copy), copy, 0..COPY / 512);
            assert_eq!(choose(&read(&mut disk)).unwrap(), next);
        }
    }

    #[test]
    fn too_many_damaged_copies_are_an_error() {
        let refuse = |spoilt: &[u16]| {
            let mut disk = disk();
            spoilt.iter().for_each(|&copy| spoil(&mut disk, copy));
            choose(&read(&mut disk))
        };
        let newest = choose(&read(&mut disk())).unwrap().copies();
        let other = [newest[0] ^ 2, newest[1] ^ 2];
        assert!(matches!(refuse(&[newest[0], other[0], other[1]]), Err(OpenError::SuperDamaged { .. })));
        assert!(matches!(refuse(&[0, 1, 2, 3]), Err(OpenError::SuperDamaged { .. })));
        assert!(refuse(&[newest[0], other[0]]).is_ok());
    }

    #[test]
    fn every_flipped_byte_is_noticed() {
        let sup = choose(&read(&mut disk())).unwrap();
        let bytes = sup.encode(1);
        assert_eq!(Super::decode(&bytes, 1), Ok(sup));
        for at in 0..COPY {
            let mut bad = bytes.to_vec();
            bad[at] ^= 2;
            assert!(Super::decode(&bad, 1).is_err(), "byte {at}");
        }
        assert_eq!(Super::decode(&bytes, 2), Err(BadCopy::Damaged));
    }

    /// Regression: after a node with recorded keys had run release 0.2.0, its directory could not be opened.
    #[test]
    fn a_release_that_ignores_keys_continues_the_generations() {
        let mut disk = disk();
        let mut keyed = choose(&read(&mut disk)).unwrap().successor();
        let member = keyed.marks.config.members()[0].clone();
        keyed.marks.config = keyed.marks.config.with(Member { key: Some(Fingerprint([7; 16])), ..member });
        keyed.write(&mut disk).unwrap();
        assert_eq!(choose(&read(&mut disk)), Ok(keyed.clone()));
        let mut seen = keyed;
        seen.marks.config = seen.marks.config.without_keys();
        let next = seen.successor();
        next.write(&mut disk).unwrap();
        assert_eq!(choose(&read(&mut disk)), Ok(next));
    }

    #[test]
    fn the_largest_configuration_fits() {
        let address = format!("{}:65535", "a".repeat(249));
        let member = |id| Member {
            key: Some(Fingerprint([id; 16])),
            ..Member::new(NodeId(id), Incarnation(u64::MAX), Role::Voter, address.clone())
        };
        let mut config = Membership::new((1..=MEMBERS_MAX as u8).map(member).collect());
        let step = |id| Step::Move { id: NodeId(id), address: address.clone() };
        config.plan = Plan::new(Index(9), (1..=STEPS_MAX as u8).map(step).collect());
        let mut sup = choose(&read(&mut disk())).unwrap();
        sup.marks.config = config;
        assert_eq!(Super::decode(&sup.encode(0), 0), Ok(sup));
    }
}
