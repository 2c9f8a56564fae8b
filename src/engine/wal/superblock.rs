//! The superblock holds a node's durable metadata. The file stores the last two generations, with
//! two copies each.
//!
//! A new generation overwrites the two copies of the older generation, one copy at a time, and
//! contains the hash of its predecessor. A crash therefore tears at most one copy, and leaves the
//! previous generation intact. The newest generation stays readable even if one more copy is
//! damaged. Writing both copies at once would save a flush, but two torn copies plus one corrupt
//! copy would leave recovery unable to tell which generation is the newest.

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{
    Block, BlockMut, BootCount, Build, Chain, ClusterId, Epoch, Incarnation, Index, MemberId,
    Membership, Nanos, NodeId, PAGE, checksum,
};

use crate::bytes::{has_valid_checksum, u16_at, u32_at, u64_at, u128_at, write_checksum};
use crate::error::OpenError;
use crate::layout::Params;
use crate::message::{Base, HardState};

/// The size of one copy. It is large enough for 16 members with keys and 255-byte addresses, and a
/// membership `Plan` of 12 steps.
pub const COPY_BYTES: usize = 2 * PAGE;
pub const COPIES: usize = 4;
pub const FILE_BYTES: u64 = (COPY_BYTES * COPIES) as u64;

const MAGIC: u32 = u32::from_le_bytes(*b"QSUP");
pub const VERSION: u16 = 4;
/// The same layout. Release 0.4 writes this number until its node has reached feature level 5.
const OLD_VERSION: u16 = 3;
const ERAS_OFFSET: usize = 224;
/// The maximum length of `Superblock::older_eras`.
const ERAS_MAX: usize = 8;
/// Where a copy records the build that wrote it. The offset is the same in every format version, so
/// that an error about an unknown format can name that build.
const BUILD_OFFSET: usize = ERAS_OFFSET + 16 * ERAS_MAX;
const FIXED_BYTES: usize = BUILD_OFFSET + 32;

/// The contents of one generation.
///
/// ```text
///   0 magic u32 | 4 crc u32 over the rest | 8 version u16 | 10 copy u16 | 12 length u32 in use
///  16 cluster u128 | 32 node u8, vote u8, zero | 40 generation u64 | 48 parent_hash u128
///  64 era u64 | 72 era_start u64 | 80 segment_bytes u64 | 88 header_slots u32
///  92 window_batches u32 | 96 promised u64 | 104 last_epoch u64 | 112 commit u64
/// 120 base index u64 | 128 base epoch u64 | 136 base ticks u64 | 144 base chain u128
/// 160 config_index u64 | 168 boot u64 | 176 recycled_index u64 | 184 watermark u64
/// 192 files u32 | 196 eras u32 | 200 incarnation u64 | 208 vote's incarnation u64 | 216 zero
/// 224 eras: (era u64, era_start u64) x 8 | 352 build, 24 bytes | 376 zero | 384 configuration
///     after the length in use, for the base's configuration:
///     its size u16, or zero | its index u64 | the configuration
/// ```
///
/// Releases before 0.4.1 skip the base's configuration, and do not write it back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Superblock {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub generation: u64,
    /// The hash of the previous generation.
    pub parent_hash: u128,
    /// The current era (see `Frame::era`), which began after the index `era_start`.
    pub era: u64,
    pub era_start: Index,
    /// Earlier eras, each with the index after which it began. An era is dropped once a later era
    /// begins at or below that index. The superblock stores them because all frames that record
    /// them may have been overwritten.
    pub older_eras: Vec<(u64, Index)>,
    pub segment_bytes: u64,
    pub header_slots: u32,
    pub window_batches: u32,
    /// The batches up to this index are no longer needed, and their segments may have been reused.
    /// The field is updated only when the superblock is written for another reason.
    pub recycled_index: Index,
    /// All batches up to this index were once durable, so damage to them is corruption and not a
    /// torn write.
    pub watermark: Index,
    /// The number of segment files that may have been written to. If one of them is missing or too
    /// short, data is lost.
    pub file_count: u32,
    pub hard_state: HardState,
    /// The build that wrote this generation.
    pub build: Build,
}

/// The reason why a copy of the superblock cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyError {
    Blank,
    /// The copy is torn, corrupt, or was not written by quorate.
    BadMagic,
    Damaged,
    /// The copy has an unknown format. The fields are its format version and the build that wrote
    /// it.
    UnsupportedVersion(u16, Build),
}

impl Superblock {
    pub fn encode(&self, copy: u16) -> Block {
        let mut config = Vec::new();
        self.hard_state.config.encode(&mut config);
        let length = FIXED_BYTES + config.len();
        assert!(
            length <= COPY_BYTES,
            "a configuration of {} bytes does not fit the superblock",
            config.len()
        );

        let mut block = BlockMut::zeroed(COPY_BYTES);
        let out = block.bytes_mut();
        out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[8..10].copy_from_slice(&VERSION.to_le_bytes());
        out[10..12].copy_from_slice(&copy.to_le_bytes());
        out[12..16].copy_from_slice(&(length as u32).to_le_bytes());
        self.encode_own_fields(out);
        encode_hard_state(&self.hard_state, out);
        out[FIXED_BYTES..length].copy_from_slice(&config);
        encode_base_config(&self.hard_state, &mut out[length..]);

        write_checksum(out);
        block.freeze()
    }

    /// Writes the fields that are not part of the hard state.
    fn encode_own_fields(&self, out: &mut [u8]) {
        out[16..32].copy_from_slice(&self.cluster.0.to_le_bytes());
        out[32] = self.node.0;
        out[40..48].copy_from_slice(&self.generation.to_le_bytes());
        out[48..64].copy_from_slice(&self.parent_hash.to_le_bytes());
        out[64..72].copy_from_slice(&self.era.to_le_bytes());
        out[72..80].copy_from_slice(&self.era_start.0.to_le_bytes());
        out[80..88].copy_from_slice(&self.segment_bytes.to_le_bytes());
        out[88..92].copy_from_slice(&self.header_slots.to_le_bytes());
        out[92..96].copy_from_slice(&self.window_batches.to_le_bytes());
        out[176..184].copy_from_slice(&self.recycled_index.0.to_le_bytes());
        out[184..192].copy_from_slice(&self.watermark.0.to_le_bytes());
        out[192..196].copy_from_slice(&self.file_count.to_le_bytes());

        out[196..200].copy_from_slice(&(self.older_eras.len() as u32).to_le_bytes());
        for ((era, era_start), entry) in
            self.older_eras.iter().zip(out[ERAS_OFFSET..].chunks_mut(16))
        {
            entry[..8].copy_from_slice(&era.to_le_bytes());
            entry[8..].copy_from_slice(&era_start.0.to_le_bytes());
        }

        out[BUILD_OFFSET..][..Build::LENGTH].copy_from_slice(self.build.bytes());
    }

    pub fn decode(bytes: &[u8], copy: u16) -> Result<Superblock, CopyError> {
        let bytes = bytes.first_chunk::<COPY_BYTES>().ok_or(CopyError::Damaged)?;
        check_format(bytes)?;

        let length = u32_at(bytes, 12) as usize;
        let era_count = u32_at(bytes, 196) as usize;
        let is_in_bounds = (FIXED_BYTES..=COPY_BYTES).contains(&length) && era_count <= ERAS_MAX;
        if u16_at(bytes, 10) != copy || !is_in_bounds {
            return Err(CopyError::Damaged);
        }

        let decode_era = |entry| (u64_at(entry, 0), Index(u64_at(entry, 8)));
        Ok(Superblock {
            cluster: ClusterId(u128_at(bytes, 16)),
            node: NodeId(bytes[32]),
            generation: u64_at(bytes, 40),
            parent_hash: u128_at(bytes, 48),
            era: u64_at(bytes, 64),
            era_start: Index(u64_at(bytes, 72)),
            older_eras: bytes[ERAS_OFFSET..].chunks(16).take(era_count).map(decode_era).collect(),
            segment_bytes: u64_at(bytes, 80),
            header_slots: u32_at(bytes, 88),
            window_batches: u32_at(bytes, 92),
            recycled_index: Index(u64_at(bytes, 176)),
            watermark: Index(u64_at(bytes, 184)),
            file_count: u32_at(bytes, 192),
            build: Build::from_bytes(&bytes[BUILD_OFFSET..]),
            hard_state: decode_hard_state(bytes, length).ok_or(CopyError::Damaged)?,
        })
    }

    /// Returns the hash that the next generation stores as `parent_hash`. It is the same for both
    /// copies. It excludes the members' keys and the base's configuration, so that it equals the
    /// hash computed by releases whose format lacked them.
    pub fn hash(&self) -> u128 {
        let mut superblock = self.without_base_config();
        superblock.hard_state.config = self.hard_state.config.without_keys();
        checksum::hash128(&superblock.encode(0)[12..])
    }

    fn without_base_config(&self) -> Superblock {
        let mut superblock = self.clone();
        superblock.hard_state.base_config = None;
        superblock
    }

    /// Whether both are copies of one generation. A copy that an older release has repaired lacks
    /// the base's configuration.
    fn is_copy_of(&self, other: &Superblock) -> bool {
        self.without_base_config() == other.without_base_config()
    }

    /// Returns the next generation with the same contents, for the caller to modify and write.
    pub fn successor(&self) -> Superblock {
        let generation = self.generation + 1;
        let parent_hash = self.hash();
        Superblock { generation, parent_hash, build: Build::current(), ..self.clone() }
    }

    /// Starts a new era. Batches above `era_start` that were written in earlier eras are no longer
    /// part of the log.
    pub fn begin_era(&mut self, era_start: Index) {
        self.older_eras.push((self.era, self.era_start));
        self.older_eras.retain(|&(_, older_start)| older_start < era_start);
        let excess_count = self.older_eras.len().saturating_sub(ERAS_MAX);
        self.older_eras.drain(..excess_count);

        self.era += 1;
        self.era_start = era_start;
    }

    /// The numbers of the two copies to which this generation is written. The second write must not
    /// start until the first is durable.
    pub fn target_copies(&self) -> [u16; 2] {
        let first_copy = (self.generation % 2) as u16 * 2;
        [first_copy, first_copy + 1]
    }

    pub fn offset(copy: u16) -> u64 {
        u64::from(copy) * COPY_BYTES as u64
    }

    /// Writes both copies of this generation. The call blocks, so it must not be used after the
    /// event loop has started.
    pub fn write(&self, disk: &mut impl BlockingDisk) -> Result<(), OpenError> {
        for copy in self.target_copies() {
            disk.write(File::Superblock, Superblock::offset(copy), &self.encode(copy))?;
        }
        Ok(())
    }

    /// Rewrites a copy of this generation that is damaged or was never written. Call this before
    /// the successor overwrites the previous generation, so that a second crash does not leave two
    /// copies torn.
    pub fn repair(&self, disk: &mut impl BlockingDisk) -> Result<(), OpenError> {
        let copies = read(disk);
        for copy in self.target_copies() {
            if copies[usize::from(copy)].as_ref() != Ok(self) {
                disk.write(File::Superblock, Superblock::offset(copy), &self.encode(copy))?;
            }
        }
        Ok(())
    }

    /// Whether this node was the only voter when this generation was written.
    pub(crate) fn is_sole_voter(&self) -> bool {
        let member_id = MemberId { id: self.node, incarnation: self.hard_state.incarnation };
        self.hard_state.config.is_sole_voter(member_id)
    }

    pub fn params(&self, configured: &Params) -> Params {
        Params {
            segment_bytes: self.segment_bytes,
            header_slots: self.header_slots,
            window_batches: self.window_batches,
            ..*configured
        }
    }
}

/// Checks that a copy is intact and has a format that this build reads.
fn check_format(bytes: &[u8]) -> Result<(), CopyError> {
    if u32_at(bytes, 0) != MAGIC {
        let is_blank = bytes.iter().all(|&byte| byte == 0);
        return Err(if is_blank { CopyError::Blank } else { CopyError::BadMagic });
    }
    if !has_valid_checksum(bytes) {
        return Err(CopyError::Damaged);
    }

    match u16_at(bytes, 8) {
        OLD_VERSION | VERSION => Ok(()),
        version => {
            Err(CopyError::UnsupportedVersion(version, Build::from_bytes(&bytes[BUILD_OFFSET..])))
        }
    }
}

/// Writes the fields of the hard state that have a fixed offset.
fn encode_hard_state(hard_state: &HardState, out: &mut [u8]) {
    let vote = hard_state.vote.unwrap_or_default();
    out[33] = vote.id.0;
    out[96..104].copy_from_slice(&hard_state.promised.0.to_le_bytes());
    out[104..112].copy_from_slice(&hard_state.last_epoch.0.to_le_bytes());
    out[112..120].copy_from_slice(&hard_state.commit.0.to_le_bytes());
    out[120..128].copy_from_slice(&hard_state.base.index.0.to_le_bytes());
    out[128..136].copy_from_slice(&hard_state.base.epoch.0.to_le_bytes());
    out[136..144].copy_from_slice(&hard_state.base.ticks.0.to_le_bytes());
    out[144..160].copy_from_slice(&hard_state.base.chain.0.to_le_bytes());
    out[160..168].copy_from_slice(&hard_state.config_index.0.to_le_bytes());
    out[168..176].copy_from_slice(&hard_state.boot.0.to_le_bytes());
    out[200..208].copy_from_slice(&hard_state.incarnation.0.to_le_bytes());
    out[208..216].copy_from_slice(&vote.incarnation.0.to_le_bytes());
}

/// Decodes the hard state from a copy whose configuration ends at the offset `length`.
fn decode_hard_state(bytes: &[u8], length: usize) -> Option<HardState> {
    let vote = MemberId { id: NodeId(bytes[33]), incarnation: Incarnation(u64_at(bytes, 208)) };
    let base = Base {
        index: Index(u64_at(bytes, 120)),
        epoch: Epoch(u64_at(bytes, 128)),
        ticks: Nanos(u64_at(bytes, 136)),
        chain: Chain(u128_at(bytes, 144)),
    };

    Some(HardState {
        promised: Epoch(u64_at(bytes, 96)),
        vote: (vote.id != NodeId(0)).then_some(vote),
        last_epoch: Epoch(u64_at(bytes, 104)),
        commit: Index(u64_at(bytes, 112)),
        base,
        config: Membership::decode(&mut &bytes[FIXED_BYTES..length])?,
        config_index: Index(u64_at(bytes, 160)),
        base_config: decode_base_config(&bytes[length..]),
        incarnation: Incarnation(u64_at(bytes, 200)),
        boot: BootCount(u64_at(bytes, 168)),
    })
}

/// Writes the base's configuration to `out`, the unused rest of a copy, if it fits there.
fn encode_base_config(hard_state: &HardState, out: &mut [u8]) {
    let Some((index, config)) = &hard_state.base_config else { return };
    let mut config_bytes = Vec::new();
    config.encode(&mut config_bytes);

    let size = config_bytes.len() as u16;
    let bytes = [&size.to_le_bytes()[..], &index.0.to_le_bytes(), &config_bytes].concat();
    if let Some(out) = out.get_mut(..bytes.len()) {
        out.copy_from_slice(&bytes);
    }
}

fn decode_base_config(bytes: &[u8]) -> Option<(Index, Membership)> {
    let (size, rest) = bytes.split_first_chunk()?;
    let (index, rest) = rest.split_first_chunk()?;
    let mut config_bytes = rest.get(..usize::from(u16::from_le_bytes(*size)))?;
    Some((Index(u64::from_le_bytes(*index)), Membership::decode(&mut config_bytes)?))
}

/// The result of reading each of the four copies.
pub type Copies = [Result<Superblock, CopyError>; COPIES];

/// Reads all copies. A copy on a bad sector counts as damaged.
pub fn read(disk: &mut impl BlockingDisk) -> Copies {
    std::array::from_fn(|copy| {
        let mut block = BlockMut::zeroed(COPY_BYTES);
        match disk.read(File::Superblock, Superblock::offset(copy as u16), block.bytes_mut()) {
            Ok(()) => Superblock::decode(block.bytes(), copy as u16),
            Err(_) => Err(CopyError::Damaged),
        }
    })
}

/// Returns the newest generation. It is accepted if both of its copies are intact, or if one copy
/// and a copy of its parent generation are. One torn write and one damaged copy then explain all
/// missing copies. With fewer intact copies, an even newer generation may have been lost, so the
/// function returns an error.
///
/// Two boots can write the same generation number, if the first boot's write was torn and the
/// second boot did not see it. The copy with the higher boot count then wins, both for the newest
/// generation and for its parent.
pub fn choose_newest(copies: &Copies) -> Result<Superblock, OpenError> {
    check_file(copies)?;

    let intact_copies = || copies.iter().flatten();
    let damage_error =
        |reason| OpenError::SuperblockDamaged { offset: first_bad_offset(copies), reason };
    let rank = |copy: &&Superblock| (copy.generation, copy.hard_state.boot);
    let newest = intact_copies().max_by_key(rank).ok_or(damage_error("no copy is intact"))?;

    if intact_copies().any(|copy| rank(&copy) == rank(&newest) && !copy.is_copy_of(newest)) {
        return Err(damage_error("two copies of one generation differ"));
    }

    let parent = intact_copies()
        .filter(|copy| copy.generation.wrapping_add(1) == newest.generation)
        .max_by_key(rank);
    if parent.is_some_and(|parent| parent.hash() != newest.parent_hash) {
        return Err(damage_error("the newest generation does not continue the one before"));
    }

    let newest_count = intact_copies().filter(|copy| copy.is_copy_of(newest)).count();
    match newest_count {
        2 => Ok(newest.clone()),
        1 if parent.is_some() => Ok(newest.clone()),
        _ => Err(damage_error("too few copies are intact to know which is the newest")),
    }
}

/// Checks that the file is a superblock in a format that this build reads.
fn check_file(copies: &Copies) -> Result<(), OpenError> {
    for (copy, result) in (0..).zip(copies) {
        if let Err(CopyError::UnsupportedVersion(found, build)) = result {
            let offset = Superblock::offset(copy);
            return Err(OpenError::unsupported_format(
                File::Superblock,
                offset,
                *found,
                VERSION,
                *build,
            ));
        }
    }

    if copies.iter().all(|copy| copy == &Err(CopyError::Blank)) {
        return Err(OpenError::FormatInterrupted);
    }
    if copies.iter().all(|copy| matches!(copy, Err(CopyError::BadMagic | CopyError::Blank))) {
        return Err(OpenError::ForeignFile { file: File::Superblock, offset: 0 });
    }
    Ok(())
}

fn first_bad_offset(copies: &Copies) -> u64 {
    Superblock::offset(copies.iter().position(Result::is_err).unwrap_or(0) as u16)
}

#[cfg(test)]
mod tests {
    use quorate_base::{Fingerprint, MEMBERS_MAX, Member, Plan, Role, STEPS_MAX, Step};

    use super::*;
    use crate::test_disk::{TestDisk, assert_detects_bit_flips};

    fn formatted_disk() -> TestDisk {
        let mut disk = TestDisk::default();
        let config = Membership::with_voters(3);
        let member_id = MemberId { id: NodeId(2), incarnation: Incarnation(2) };
        crate::format(&mut disk, ClusterId(5), member_id, config, BootCount(0), &Params::tiny())
            .unwrap();
        disk
    }

    fn read_newest(disk: &mut TestDisk) -> Superblock {
        choose_newest(&read(disk)).unwrap()
    }

    fn write_torn(disk: &mut TestDisk, block: &Block, copy: u16, sectors: usize) {
        let offset = Superblock::offset(copy) as usize;
        let bytes = &block.padded()[..sectors * 512];
        disk.files.get_mut(&File::Superblock).unwrap()[offset..offset + bytes.len()]
            .copy_from_slice(bytes);
    }

    fn corrupt(disk: &mut TestDisk, copy: u16) {
        disk.files.get_mut(&File::Superblock).unwrap()[Superblock::offset(copy) as usize + 100] ^=
            4;
    }

    /// After one crash and one damaged copy, recovery reads either the last acknowledged generation
    /// or the generation that was being written.
    #[test]
    fn one_torn_write_and_one_damaged_copy_are_survived() {
        const ALL_SECTORS: usize = COPY_BYTES / 512;
        for generations in 0..3 {
            // How many sectors of the two copies reach the disk. The cases are: none, part of the
            // first copy, all of the first copy, and all of the first with part of the second.
            for sectors in [[0, 0], [3, 0], [ALL_SECTORS, 0], [ALL_SECTORS, 1]] {
                for corrupted_copy in 0..5 {
                    let mut disk = formatted_disk();
                    let mut acked_superblock = read_newest(&mut disk);
                    for _ in 0..generations {
                        acked_superblock = acked_superblock.successor();
                        acked_superblock.write(&mut disk).unwrap();
                    }
                    let mut next_superblock = acked_superblock.successor();
                    next_superblock.hard_state.promised = Epoch(9);
                    for (copy, sectors) in next_superblock.target_copies().into_iter().zip(sectors)
                    {
                        write_torn(&mut disk, &next_superblock.encode(copy), copy, sectors);
                    }
                    if corrupted_copy < 4 {
                        corrupt(&mut disk, corrupted_copy);
                    }
                    let newest_generation = read_newest(&mut disk);
                    assert!(
                        newest_generation == acked_superblock
                            || newest_generation == next_superblock,
                        "{generations} {sectors:?} {corrupted_copy}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_lost_write_of_either_copy_is_survived() {
        for lost_copy in 0..2 {
            let mut disk = formatted_disk();
            let next = read_newest(&mut disk).successor();
            let copy = next.target_copies()[1 - lost_copy];
            disk.write(File::Superblock, Superblock::offset(copy), &next.encode(copy)).unwrap();
            assert_eq!(read_newest(&mut disk), next);
        }
    }

    /// A crash interrupts the write of a generation after one copy. The next boot cannot read that
    /// copy, and writes its own generation with the same number. The disk then loses one of these
    /// confirmed writes, so the first boot's copy reappears. Recovery must still choose the later
    /// boot's generation.
    #[test]
    fn later_boot_wins_on_equal_generation() {
        for stale_copy in 0..2 {
            let mut disk = formatted_disk();
            let acked_superblock = read_newest(&mut disk);
            let mut torn_superblock = acked_superblock.successor();
            torn_superblock.hard_state.promised = Epoch(9);
            let mut next_superblock = acked_superblock.successor();
            next_superblock.hard_state.boot.0 += 1;
            next_superblock.write(&mut disk).unwrap();
            let copy = next_superblock.target_copies()[stale_copy];
            write_torn(&mut disk, &torn_superblock.encode(copy), copy, COPY_BYTES / 512);
            assert_eq!(read_newest(&mut disk), next_superblock);

            // The first boot's copy is still on the disk while the next generation is written, and
            // must not be taken for its parent.
            next_superblock.successor().write(&mut disk).unwrap();
            assert_eq!(read_newest(&mut disk), next_superblock.successor());
        }
    }

    #[test]
    fn too_many_damaged_copies_are_an_error() {
        let open_corrupted = |corrupted_copies: &[u16]| {
            let mut disk = formatted_disk();
            corrupted_copies.iter().for_each(|&copy| corrupt(&mut disk, copy));
            choose_newest(&read(&mut disk))
        };
        let newest_copies = read_newest(&mut formatted_disk()).target_copies();
        let older_copies = [newest_copies[0] ^ 2, newest_copies[1] ^ 2];
        assert!(matches!(
            open_corrupted(&[newest_copies[0], older_copies[0], older_copies[1]]),
            Err(OpenError::SuperblockDamaged { .. })
        ));
        assert!(matches!(open_corrupted(&[0, 1, 2, 3]), Err(OpenError::SuperblockDamaged { .. })));
        assert!(open_corrupted(&[newest_copies[0], older_copies[0]]).is_ok());
    }

    #[test]
    fn every_flipped_byte_is_detected() {
        let superblock = read_newest(&mut formatted_disk());
        let bytes = superblock.encode(1);
        assert_eq!(Superblock::decode(&bytes, 1), Ok(superblock));
        assert_detects_bit_flips(&bytes, |bytes| Superblock::decode(bytes, 1).is_err());
        assert_eq!(Superblock::decode(&bytes, 2), Err(CopyError::Damaged));
    }

    #[test]
    fn a_directory_of_an_unsupported_release_is_left_unchanged() {
        let mut disk = formatted_disk();
        let build = Build::from_bytes(&[&b"0.3.1"[..], &[0; Build::LENGTH]].concat());
        Superblock { build, ..read_newest(&mut disk).successor() }.write(&mut disk).unwrap();
        let files_before = disk.files.clone();
        let result =
            crate::open(&mut disk, &crate::Params::tiny(), crate::ExpectedOwner::default(), 0);
        assert_eq!(result.unwrap_err(), OpenError::OldRelease { written_by: build });
        assert!(disk.files == files_before);
    }

    #[test]
    fn the_largest_configuration_fits() {
        let address = format!("{}:65535", "a".repeat(249));
        let member = |id| Member {
            key: Some(Fingerprint([id; 16])),
            ..Member::new(NodeId(id), Incarnation(u64::MAX), Role::Voter, address.clone())
        };
        let mut config = Membership::new((1..=MEMBERS_MAX as u8).map(member).collect());
        let step = |id| Step::UpdateAddress { id: NodeId(id), address: address.clone() };
        config.plan = Plan::new(Index(9), (1..=STEPS_MAX as u8).map(step).collect());
        let mut superblock = read_newest(&mut formatted_disk());
        superblock.hard_state.config = config.clone();
        superblock.hard_state.base_config = Some((Index(1), config));
        assert_eq!(
            Superblock::decode(&superblock.encode(0), 0),
            Ok(superblock.without_base_config())
        );
    }

    #[test]
    fn an_older_release_can_continue_a_generation_with_the_configuration_of_the_base() {
        let mut disk = formatted_disk();
        let mut superblock = read_newest(&mut disk).successor();
        superblock.hard_state.base_config = Some((Index(7), Membership::with_voters(2)));
        superblock.write(&mut disk).unwrap();
        assert_eq!(read_newest(&mut disk), superblock);

        let old_view = superblock.without_base_config();
        let copy = old_view.target_copies()[0];
        disk.write(File::Superblock, Superblock::offset(copy), &old_view.encode(copy)).unwrap();
        assert!(read_newest(&mut disk).is_copy_of(&superblock));
        assert_eq!(old_view.hash(), superblock.hash());
    }

    /// One crash tears the newest copy, and another one tears a write of the recovery. Then any
    /// copy is damaged.
    #[test]
    fn two_crashes_and_a_damaged_copy_leave_a_generation() {
        use crate::test_disk::TestDisk;
        let damage = |disk: &mut TestDisk, offset: u64| {
            disk.files.get_mut(&File::Superblock).unwrap()[offset as usize] = 0
        };
        let open = |disk: &mut TestDisk| crate::open(disk, &Params::tiny(), Default::default(), 1);
        for (write_count, damaged_copy) in
            (0..3).flat_map(|count| (0..4).map(move |copy| (count, copy)))
        {
            let disk = &mut TestDisk::default();
            let member = MemberId { id: NodeId(1), incarnation: Incarnation(1) };
            crate::format(
                disk,
                ClusterId(1),
                member,
                Membership::default(),
                BootCount(1),
                &Params::tiny(),
            )
            .unwrap();
            let last_copy = open(disk).unwrap().log.superblock().target_copies()[1];
            damage(disk, Superblock::offset(last_copy));
            disk.writes_left = Some(write_count);
            if let Err(OpenError::Disk(fault)) = open(disk) {
                damage(disk, fault.offset);
            }
            damage(disk, Superblock::offset(damaged_copy));
            assert!(
                choose_newest(&read(disk)).is_ok(),
                "{write_count} writes, copy {damaged_copy}"
            );
        }
    }
}
