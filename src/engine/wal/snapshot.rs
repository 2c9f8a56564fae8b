//! The footer of a snapshot file. It consists of a *seal*, which records the snapshot's log
//! position, and a trailer with the lengths and hashes of the data and the seal.
//!
//! ```text
//! data (as given) | zeros to a page | seal bytes (as given) | zeros to a page | trailer, one page
//! ```
//! The trailer is written last, after everything before it has been read back and verified. A file
//! with an intact trailer was therefore once complete. A file without a trailer was never finished.

use quorate_base::ports::{BlockingDisk, DiskFault, File};
use quorate_base::{Block, BlockMut, Build, Chain, ClusterId, Epoch, Index, Nanos, PAGE, checksum};

use crate::bytes::{has_valid_checksum, u16_at, u32_at, u64_at, u128_at, write_checksum};
use crate::message::Base;

const MAGIC: u32 = u32::from_le_bytes(*b"QSNP");
/// Version 2 added the build that wrote the file.
const VERSION: u16 = 2;
/// Where the trailer records the build that wrote the file. This offset is the same in every format
/// version.
const BUILD_OFFSET: usize = 96;

/// The last page of a snapshot file.
/// ```text
///  0 magic u32 | 4 crc u32 over the rest | 8 version u16, zero | 16 cluster u128 | 32 index u64
/// 40 length u64 | 48 seal_length u64 | 56 zero | 64 data hash u128 | 80 seal hash u128
/// 96 build, 24 bytes | 120 zero
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trailer {
    pub cluster: ClusterId,
    pub index: Index,
    /// The length of the data, which begins at offset 0.
    pub length: u64,
    pub seal_length: u64,
    pub data_hash: u128,
    pub seal_hash: u128,
    pub build: Build,
}

/// Why a snapshot file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotFileError {
    #[error("{0} has no intact trailer: it was never finished, or its last page is damaged")]
    Unsealed(File),
    #[error("{file} is damaged: {reason}; another copy must come from a peer")]
    Damaged { file: File, reason: &'static str },
    #[error(
        "{file} has format {found}, written by {written_by}; this is {current_build}, which reads \
         format {supported}. It is left as it is: start {written_by} again, or a build that reads \
         both"
    )]
    UnsupportedVersion {
        file: File,
        found: u16,
        supported: u16,
        written_by: Build,
        current_build: Build,
    },
    #[error("{0}")]
    Disk(#[from] DiskFault),
}

type Result<T, E = SnapshotFileError> = std::result::Result<T, E>;

impl Trailer {
    /// The trailer for `length` bytes of data with this hash, which `seal` follows.
    fn new(cluster: ClusterId, index: Index, length: u64, data_hash: u128, seal: &[u8]) -> Trailer {
        Trailer {
            cluster,
            index,
            length,
            seal_length: seal.len() as u64,
            data_hash,
            seal_hash: checksum::hash128(seal),
            build: Build::current(),
        }
    }

    pub fn encode(&self) -> Block {
        let mut block = BlockMut::zeroed(PAGE);
        let out = block.bytes_mut();
        out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[8..10].copy_from_slice(&VERSION.to_le_bytes());
        out[16..32].copy_from_slice(&self.cluster.0.to_le_bytes());
        out[32..40].copy_from_slice(&self.index.0.to_le_bytes());
        out[40..48].copy_from_slice(&self.length.to_le_bytes());
        out[48..56].copy_from_slice(&self.seal_length.to_le_bytes());
        out[64..80].copy_from_slice(&self.data_hash.to_le_bytes());
        out[80..96].copy_from_slice(&self.seal_hash.to_le_bytes());
        out[BUILD_OFFSET..BUILD_OFFSET + Build::LENGTH].copy_from_slice(self.build.bytes());

        write_checksum(out);
        block.freeze()
    }

    /// Decodes the last page of a snapshot file. Returns `Ok(None)` if the page is not a valid
    /// trailer. If the trailer has an unknown format, the error holds the format version and the
    /// build that wrote the file.
    pub fn decode(page: &[u8]) -> Result<Option<Trailer>, (u16, Build)> {
        let Some(page) = page.first_chunk::<PAGE>() else { return Ok(None) };
        if u32_at(page, 0) != MAGIC || !has_valid_checksum(page) {
            return Ok(None);
        }

        let version = u16_at(page, 8);
        if version != VERSION {
            return Err((version, Build::from_bytes(&page[BUILD_OFFSET..])));
        }

        Ok(Some(Trailer {
            cluster: ClusterId(u128_at(page, 16)),
            index: Index(u64_at(page, 32)),
            length: u64_at(page, 40),
            seal_length: u64_at(page, 48),
            data_hash: u128_at(page, 64),
            seal_hash: u128_at(page, 80),
            build: Build::from_bytes(&page[BUILD_OFFSET..]),
        }))
    }

    /// The offset of the seal in the file.
    pub fn seal_offset(&self) -> u64 {
        round_up_to_page(self.length)
    }

    /// The offset of the trailer, which is the file's last page.
    pub fn offset(&self) -> u64 {
        round_up_to_page(self.length).saturating_add(round_up_to_page(self.seal_length))
    }
}

/// Encodes the seal of a snapshot, which records the log position that the snapshot covers.
///
/// ```text
/// 0 index u64 | 8 epoch u64 | 16 ticks u64 | 24 chain u128
/// ```
pub fn encode_seal(base: &Base) -> Block {
    let mut bytes = [0; SEAL_BYTES];
    bytes[0..8].copy_from_slice(&base.index.0.to_le_bytes());
    bytes[8..16].copy_from_slice(&base.epoch.0.to_le_bytes());
    bytes[16..24].copy_from_slice(&base.ticks.0.to_le_bytes());
    bytes[24..40].copy_from_slice(&base.chain.0.to_le_bytes());
    Block::from_slice(&bytes)
}

/// Returns the seal and the trailer that follow `data`.
pub fn encode_footer(cluster: ClusterId, base: &Base, data: &[u8]) -> Block {
    let seal = encode_seal(base);
    let trailer =
        Trailer::new(cluster, base.index, data.len() as u64, checksum::hash128(data), &seal);
    Block::from_slice(&[seal.padded(), &trailer.encode()].concat())
}

const SEAL_BYTES: usize = 40;

/// Decodes a seal. Returns `None` for a seal in an earlier format, which does not record the log
/// position.
pub fn decode_seal(seal: &[u8]) -> Option<Base> {
    let seal: &[u8; SEAL_BYTES] = seal.try_into().ok()?;
    Some(Base {
        index: Index(u64_at(seal, 0)),
        epoch: Epoch(u64_at(seal, 8)),
        ticks: Nanos(u64_at(seal, 16)),
        chain: Chain(u128_at(seal, 24)),
    })
}

pub fn round_up_to_page(bytes: u64) -> u64 {
    bytes.div_ceil(PAGE as u64).saturating_mul(PAGE as u64)
}

/// The trailer and seal of a snapshot file. They show that the file was once complete, but its data
/// has not been checked for later damage.
#[derive(Clone, Copy, Debug)]
pub struct SealedSnapshot {
    pub trailer: Trailer,
    /// The log position that the snapshot covers, or `None` if the seal has an earlier format.
    pub base: Option<Base>,
}

/// A snapshot that has just been read completely and verified.
#[derive(Debug)]
pub struct VerifiedSnapshot {
    pub trailer: Trailer,
    pub seal: Vec<u8>,
}

/// Writes and seals a snapshot, then reads it back to verify it.
pub fn write(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    file: File,
    chunks: impl Iterator<Item = Block>,
    base: Base,
) -> Result<()> {
    let mut hasher = checksum::Hasher::default();
    let mut length = 0;
    disk.create(file, 0)?;
    for chunk in chunks {
        disk.write(file, length, &chunk)?;
        hasher.update(&chunk);
        length += chunk.len() as u64;
    }

    let seal = encode_seal(&base);
    let trailer = Trailer::new(cluster, base.index, length, hasher.digest(), &seal);
    disk.write(file, trailer.seal_offset(), &seal)?;
    disk.write(file, trailer.offset(), &trailer.encode())?;

    verify_file(disk, cluster, file, |_| {})?;
    Ok(())
}

/// Reads the trailer and the seal, without verifying the data.
pub fn inspect(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    file: File,
) -> Result<SealedSnapshot> {
    let (trailer, seal) = read_trailer(disk, cluster, file)?;
    Ok(SealedSnapshot { trailer, base: decode_seal(&seal) })
}

/// Returns the trailer and the seal, and checks that they belong to `file`.
fn read_trailer(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    file: File,
) -> Result<(Trailer, Vec<u8>)> {
    let damage_error = |reason| SnapshotFileError::Damaged { file, reason };
    let files = disk.files()?;
    let file_len = files.iter().find(|(name, _)| *name == file).map_or(0, |(_, len)| *len);
    if file_len < PAGE as u64 || !file_len.is_multiple_of(PAGE as u64) {
        return Err(SnapshotFileError::Unsealed(file));
    }

    let offset = file_len - PAGE as u64;
    let trailer = read_trailer_at(disk, file, offset)?;
    let is_for_file = trailer.cluster == cluster
        && Some(trailer.index) == file.snapshot_index()
        && trailer.offset() == offset;
    if !is_for_file {
        return Err(damage_error("its trailer belongs to another file"));
    }

    let mut seal = BlockMut::zeroed(round_up_to_page(trailer.seal_length) as usize);
    disk.read(file, trailer.seal_offset(), seal.bytes_mut())?;
    let seal = seal.bytes()[..trailer.seal_length as usize].to_vec();
    if checksum::hash128(&seal) != trailer.seal_hash {
        return Err(damage_error("its trailer does not match the recorded hash"));
    }
    Ok((trailer, seal))
}

fn read_trailer_at(disk: &mut impl BlockingDisk, file: File, offset: u64) -> Result<Trailer> {
    let mut page = BlockMut::zeroed(PAGE);
    disk.read(file, offset, page.bytes_mut())?;

    match Trailer::decode(page.bytes()) {
        Ok(trailer) => trailer.ok_or(SnapshotFileError::Unsealed(file)),
        Err((found, written_by)) => Err(SnapshotFileError::UnsupportedVersion {
            file,
            found,
            supported: VERSION,
            written_by,
            current_build: Build::current(),
        }),
    }
}

/// Reads the whole snapshot at `index`, passes its data to `on_data` piece by piece, and verifies
/// it. The caller must not rely on the data until this function has returned `Ok`. If the index has
/// two files, the function uses the alternative file if that is intact.
pub fn read_verified(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    index: Index,
    on_data: impl FnMut(&[u8]),
) -> Result<VerifiedSnapshot> {
    let alt_file = File::AltSnapshot(index);
    let exists = |file: File, files: &[(File, u64)]| files.iter().any(|(name, _)| *name == file);
    let files = disk.files()?;
    let use_alt = exists(alt_file, &files)
        && (!exists(File::Snapshot(index), &files)
            || verify_file(disk, cluster, alt_file, |_| {}).is_ok());
    verify_file(disk, cluster, if use_alt { alt_file } else { File::Snapshot(index) }, on_data)
}

/// Like `read_verified`, but for a specific file.
pub fn verify_file(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    file: File,
    mut on_data: impl FnMut(&[u8]),
) -> Result<VerifiedSnapshot> {
    let (trailer, seal) = read_trailer(disk, cluster, file)?;

    let mut hasher = checksum::Hasher::default();
    let mut chunk = BlockMut::zeroed(1 << 20);
    let mut offset = 0;
    while offset < trailer.length {
        let read_bytes =
            (round_up_to_page(trailer.length) - offset).min(chunk.len() as u64) as usize;
        let buf = &mut chunk.bytes_mut()[..read_bytes];
        disk.read(file, offset, buf)?;

        let data = &buf[..read_bytes.min((trailer.length - offset) as usize)];
        hasher.update(data);
        on_data(data);
        offset += read_bytes as u64;
    }

    if hasher.digest() != trailer.data_hash {
        let reason = "its data do not match the recorded hash";
        return Err(SnapshotFileError::Damaged { file, reason });
    }
    Ok(VerifiedSnapshot { trailer, seal })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_disk::assert_detects_bit_flips;

    #[test]
    fn trailer_round_trips_and_detects_every_flipped_byte() {
        let trailer = Trailer {
            cluster: ClusterId(7),
            index: Index(9),
            length: 5000,
            seal_length: 10,
            data_hash: 1 << 100,
            seal_hash: 3,
            build: Build::current(),
        };
        assert_eq!(trailer.offset(), 3 * PAGE as u64);
        let page = trailer.encode();
        assert_eq!(Trailer::decode(&page), Ok(Some(trailer)));
        assert_detects_bit_flips(&page, |bytes| Trailer::decode(bytes) == Ok(None));
    }
}
