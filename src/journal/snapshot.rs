//! The end of a snapshot file: a seal and a trailer with the lengths and hashes of its contents.
//!
//! ```text
//! data (as given) | zeros to a page | seal bytes (as given) | zeros to a page | trailer, one page
//! ```
//! The trailer is written last, after everything before it has been read back and verified. So a file with an intact trailer
//! was complete once; a file without one was never finished.

use quorate_base::ports::{DiskFault, File, Media};
use quorate_base::{Block, BlockMut, Build, Chain, ClusterId, Epoch, Index, Nanos, PAGE, sum};

use crate::parcel::Base;

const MAGIC: u32 = u32::from_le_bytes(*b"QSNP");
/// Version 2 added the build that wrote the file.
const VERSION: u16 = 2;
/// At the same offset in every format, like the layout of `Build` itself.
const BUILD: usize = 96;

/// ```text
///  0 magic u32 | 4 crc u32 over the rest | 8 version u16, zero | 16 cluster u128 | 32 index u64
/// 40 length u64 | 48 seal_length u64 | 56 zero | 64 data hash u128 | 80 seal hash u128 | 96 build, 24 bytes | 120 zero
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trailer {
    pub cluster: ClusterId,
    pub index: Index,
    /// Bytes of data, from the file's start.
    pub length: u64,
    pub seal_length: u64,
    pub data: u128,
    pub seal: u128,
    pub build: Build,
}

/// Why a snapshot file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadSnapshot {
    #[error("{0} has no intact trailer: it was never finished, or its last page is damaged")]
    Unsealed(File),
    #[error("{file} is damaged: {what}; another copy must come from a peer")]
    Damaged { file: File, what: &'static str },
    #[error(
        "{file} has format {found}, written by {wrote}; this is {here}, which reads format {known}. It is left as it is: \
         start {wrote} again, or a build that reads both"
    )]
    Version { file: File, found: u16, known: u16, wrote: Build, here: Build },
    #[error("{0}")]
    Disk(#[from] DiskFault),
}

impl Trailer {
    pub fn encode(&self) -> Block {
        let mut block = BlockMut::zeroed(PAGE);
        let out = block.bytes_mut();
        out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[8..10].copy_from_slice(&VERSION.to_le_bytes());
        out[16..32].copy_from_slice(&self.cluster.0.to_le_bytes());
        out[32..40].copy_from_slice(&self.index.0.to_le_bytes());
        out[40..48].copy_from_slice(&self.length.to_le_bytes());
        out[48..56].copy_from_slice(&self.seal_length.to_le_bytes());
        out[64..80].copy_from_slice(&self.data.to_le_bytes());
        out[80..96].copy_from_slice(&self.seal.to_le_bytes());
        out[BUILD..BUILD + Build::LENGTH].copy_from_slice(self.build.bytes());
        let crc = sum::crc32c(&out[8..]);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        block.freeze()
    }

    /// `None`: not a trailer. `Err`: a trailer in a format that this build does not know, and the build that wrote it.
    pub fn decode(page: &[u8]) -> Result<Option<Trailer>, (u16, Build)> {
        let Some(page) = page.first_chunk::<PAGE>() else { return Ok(None) };
        let u64_at = |at: usize| u64::from_le_bytes(page[at..at + 8].try_into().unwrap());
        let u128_at = |at: usize| u128::from_le_bytes(page[at..at + 16].try_into().unwrap());
        let crc = u32::from_le_bytes(page[4..8].try_into().unwrap());
        if page[..4] != MAGIC.to_le_bytes() || crc != sum::crc32c(&page[8..]) {
            return Ok(None);
        }
        let version = u16::from_le_bytes([page[8], page[9]]);
        if version != VERSION {
            return Err((version, Build::at(&page[BUILD..])));
        }
        Ok(Some(Trailer {
            cluster: ClusterId(u128_at(16)),
            index: Index(u64_at(32)),
            length: u64_at(40),
            seal_length: u64_at(48),
            data: u128_at(64),
            seal: u128_at(80),
            build: Build::at(&page[BUILD..]),
        }))
    }

    /// Offset of the seal bytes.
    pub fn seal_offset(&self) -> u64 {
        whole(self.length)
    }

    /// Offset of the trailer, which is the file's last page.
    pub fn offset(&self) -> u64 {
        whole(self.length).saturating_add(whole(self.seal_length))
    }
}

/// The seal of a snapshot: the point from which the log continues after it.
///
/// ```text
/// 0 index u64 | 8 epoch u64 | 16 ticks u64 | 24 chain u128
/// ```
pub fn seal(base: &Base) -> Block {
    let mut bytes = [0; SEAL];
    bytes[0..8].copy_from_slice(&base.index.0.to_le_bytes());
    bytes[8..16].copy_from_slice(&base.epoch.0.to_le_bytes());
    bytes[16..24].copy_from_slice(&base.ticks.0.to_le_bytes());
    bytes[24..40].copy_from_slice(&base.chain.0.to_le_bytes());
    Block::copy_of(&bytes)
}

const SEAL: usize = 40;

/// Decodes a seal; `None` for seals of an earlier format, which do not contain the base.
pub fn base_of(seal: &[u8]) -> Option<Base> {
    let seal: &[u8; SEAL] = seal.try_into().ok()?;
    let u64_at = |at: usize| u64::from_le_bytes(seal[at..at + 8].try_into().unwrap());
    Some(Base {
        index: Index(u64_at(0)),
        epoch: Epoch(u64_at(8)),
        ticks: Nanos(u64_at(16)),
        chain: Chain(u128::from_le_bytes(seal[24..40].try_into().unwrap())),
    })
}

/// Rounds up to whole pages.
pub fn whole(bytes: u64) -> u64 {
    bytes.div_ceil(PAGE as u64).saturating_mul(PAGE as u64)
}

/// The trailer and seal of a snapshot file. The file was complete once. Later damage is found when it is loaded.
#[derive(Clone, Copy, Debug)]
pub struct Sealed {
    pub trailer: Trailer,
    /// Where the log continues after it; `None` for seals of an earlier format.
    pub base: Option<Base>,
}

/// A snapshot that has just been read completely and verified.
#[derive(Debug)]
pub struct Checked {
    pub trailer: Trailer,
    pub seal: Vec<u8>,
}

/// Writes the data in `chunks`, seals them, and reads everything back. `base` gets the hash of the data, and returns the
/// point from which the log continues.
pub fn write(
    media: &mut impl Media,
    cluster: ClusterId,
    file: File,
    chunks: impl Iterator<Item = Block>,
    base: impl FnOnce(u128) -> Base,
) -> Result<Base, BadSnapshot> {
    let mut hasher = sum::Hasher::default();
    let mut length = 0;
    media.create(file, 0)?;
    for chunk in chunks {
        media.write(file, length, &chunk)?;
        hasher.update(&chunk);
        length += chunk.len() as u64;
    }
    let data = hasher.digest();
    let base = base(data);
    let seal = self::seal(&base);
    let (seal_length, hash) = (seal.len() as u64, sum::hash128(&seal));
    let trailer =
        Trailer { cluster, index: base.index, length, seal_length, data, seal: hash, build: Build::this() };
    media.write(file, trailer.seal_offset(), &seal)?;
    media.write(file, trailer.offset(), &trailer.encode())?;
    check_file(media, cluster, file, |_| {})?;
    Ok(base)
}

/// Reads only the last pages of a file.
pub fn look(media: &mut impl Media, cluster: ClusterId, file: File) -> Result<Sealed, BadSnapshot> {
    let (trailer, seal) = end(media, cluster, file)?;
    Ok(Sealed { trailer, base: base_of(&seal) })
}

/// Reads trailer and seal.
fn end(media: &mut impl Media, cluster: ClusterId, file: File) -> Result<(Trailer, Vec<u8>), BadSnapshot> {
    let damaged = |what| BadSnapshot::Damaged { file, what };
    let bytes = media.files()?.iter().find(|(name, _)| *name == file).map_or(0, |(_, bytes)| *bytes);
    let page = PAGE as u64;
    if bytes < page || !bytes.is_multiple_of(page) {
        return Err(BadSnapshot::Unsealed(file));
    }
    let mut last = BlockMut::zeroed(PAGE);
    media.read(file, bytes - page, last.bytes_mut())?;
    let trailer = match Trailer::decode(last.bytes()) {
        Ok(Some(trailer)) => trailer,
        Ok(None) => return Err(BadSnapshot::Unsealed(file)),
        Err((found, wrote)) => {
            let (known, here) = (VERSION, Build::this());
            return Err(BadSnapshot::Version { file, found, known, wrote, here });
        }
    };
    if (trailer.cluster, Some(trailer.index), trailer.offset()) != (cluster, file.snapshot(), bytes - page) {
        return Err(damaged("its trailer belongs to another file"));
    }
    let mut seal = BlockMut::zeroed(whole(trailer.seal_length) as usize);
    media.read(file, trailer.seal_offset(), seal.bytes_mut())?;
    let seal = seal.bytes()[..trailer.seal_length as usize].to_vec();
    if sum::hash128(&seal) != trailer.seal {
        return Err(damaged("its seal does not match the recorded hash"));
    }
    Ok((trailer, seal))
}

/// Reads the snapshot at an index completely, passes its data to `take` piece by piece, and verifies it. The data must not be
/// used before this has returned `Ok`. If there are two files for the index, uses the intact one.
pub fn check(
    media: &mut impl Media,
    cluster: ClusterId,
    index: Index,
    take: impl FnMut(&[u8]),
) -> Result<Checked, BadSnapshot> {
    let twin = File::Twin(index);
    let has = |file: File, files: &[(File, u64)]| files.iter().any(|(name, _)| *name == file);
    let files = media.files()?;
    let is_twin = has(twin, &files)
        && (!has(File::Snapshot(index), &files) || check_file(media, cluster, twin, |_| {}).is_ok());
    check_file(media, cluster, if is_twin { twin } else { File::Snapshot(index) }, take)
}

/// Does the same for a given file.
pub fn check_file(
    media: &mut impl Media,
    cluster: ClusterId,
    file: File,
    mut take: impl FnMut(&[u8]),
) -> Result<Checked, BadSnapshot> {
    let (trailer, seal) = end(media, cluster, file)?;
    let mut hasher = sum::Hasher::default();
    let mut piece = BlockMut::zeroed(1 << 20);
    let mut at = 0;
    while at < trailer.length {
        let count = (whole(trailer.length) - at).min(piece.len() as u64) as usize;
        let into = &mut piece.bytes_mut()[..count];
        media.read(file, at, into)?;
        let used = &into[..count.min((trailer.length - at) as usize)];
        hasher.update(used);
        take(used);
        at += count as u64;
    }
    if hasher.digest() != trailer.data {
        let what = "its data do not match the recorded hash";
        return Err(BadSnapshot::Damaged { file, what });
    }
    Ok(Checked { trailer, seal })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trailer_round_trips_and_every_flipped_byte_is_noticed() {
        let trailer = Trailer {
            cluster: ClusterId(7),
            index: Index(9),
            length: 5000,
            seal_length: 10,
            data: 1 << 100,
            seal: 3,
            build: Build::this(),
        };
        assert_eq!(trailer.offset(), 3 * PAGE as u64);
        let page = trailer.encode();
        assert_eq!(Trailer::decode(&page), Ok(Some(trailer)));
        for at in 0..PAGE {
            let mut bad = page.to_vec();
            bad[at] ^= 1;
            assert_eq!(Trailer::decode(&bad), Ok(None), "byte {at}");
        }
    }
}
