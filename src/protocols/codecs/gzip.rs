//! Streaming gzip compression. Each part of a stream is compressed independently, so a stream keeps
//! only its checksum between parts. Any number of streams can therefore share one compressor.

use flate2::bufread::GzDecoder;
use flate2::{Compress, Compression, Crc, FlushCompress, Status};
use miniz_oxide::inflate::TINFLStatus;
use miniz_oxide::inflate::core::{self as inflate, DecompressorOxide, inflate_flags};
use quorate_base::meter::{Exhausted, Meter, Rate};

/// The work of setting up or resetting the state of a compressor or a decompressor.
const SETUP_COST: usize = 16 << 10;

/// The work of building the code tables of one block. An empty block takes only ten bits of input.
const BLOCK_COST: usize = 8 << 10;

/// The most bytes that `decompress` produces between two checks of its meter.
const STEP_BYTES: usize = 32 << 10;

/// The longest distance that deflate can refer back.
const WINDOW_BYTES: usize = 32 << 10;

/// The longest header that a `Decompressor` accepts. A header may have a file name and a comment.
const HEADER_MAX: usize = 4 << 10;

/// The gzip header: deflate, no file name, no timestamp, unknown operating system.
const HEADER: &[u8] = &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// The deflate state. Its buffers are large, so callers should reuse one compressor.
#[derive(Default)]
pub struct Compressor(Option<Compress>);

/// The state of one gzip stream.
#[derive(Default)]
pub struct GzipStream {
    crc: Crc,
    has_written_header: bool,
}

impl Compressor {
    fn compress(&mut self, bytes: &[u8], is_last: bool, out: &mut Vec<u8>) {
        let deflate = self.0.get_or_insert_with(|| Compress::new(Compression::fast(), false));
        deflate.reset();
        let flush = if is_last { FlushCompress::Finish } else { FlushCompress::Sync };
        loop {
            out.reserve(64 + bytes.len() / 4);
            let rest = &bytes[deflate.total_in() as usize..];
            let status = deflate.compress_vec(rest, out, flush).expect("compression cannot fail");
            let is_done =
                if is_last { status == Status::StreamEnd } else { out.len() < out.capacity() };
            if is_done {
                return;
            }
        }
    }
}

impl GzipStream {
    /// Compresses the next part and appends it to `out`.
    pub fn put(
        &mut self,
        compressor: &mut Compressor,
        part: &[u8],
        is_last: bool,
        out: &mut Vec<u8>,
        meter: &Meter,
    ) {
        if !std::mem::replace(&mut self.has_written_header, true) {
            out.extend_from_slice(HEADER);
        }
        meter.charge(SETUP_COST + Rate::COMPRESS.cost(part.len()));
        self.crc.update(part);
        compressor.compress(part, is_last, out);
        if is_last {
            out.extend_from_slice(&self.crc.sum().to_le_bytes());
            out.extend_from_slice(&self.crc.amount().to_le_bytes());
        }
    }
}

/// Decompresses a stream. Returns `None` if it is malformed. Stops once the result is longer than
/// `size_max`, so the caller must check its length.
pub fn decompress(
    bytes: &[u8],
    size_max: usize,
    meter: &Meter,
) -> Result<Option<Vec<u8>>, Exhausted> {
    meter.try_charge(SETUP_COST + Rate::PARSE.cost(bytes.len()))?;

    // This decoder only consumes the header, because it could not stop after each block.
    let mut input = bytes;
    if GzDecoder::new(&mut input).header().is_none() {
        return Ok(None);
    }

    let flags = inflate_flags::TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF
        | inflate_flags::TINFL_FLAG_STOP_ON_BLOCK_BOUNDARY;
    let mut state = Box::<DecompressorOxide>::default();
    let mut out = Vec::new();
    let mut len = 0;
    while len <= size_max {
        if len == out.len() {
            let step_bytes = len.clamp(1 << 10, STEP_BYTES);
            meter.reserve(step_bytes)?;
            out.resize(len + step_bytes, 0);
        }

        let (status, read, written) = inflate::decompress(&mut state, input, &mut out, len, flags);
        input = &input[read..];
        len += written;
        meter.try_charge(BLOCK_COST + Rate::DECOMPRESS.cost(written))?;

        match status {
            TINFLStatus::BlockBoundary | TINFLStatus::HasMoreOutput => {}
            TINFLStatus::Done if starts_with_trailer(input, &out[..len]) => break,
            _ => return Ok(None),
        }
    }

    out.truncate(len);
    Ok(Some(out))
}

/// Whether `input` starts with the checksum and the length of `text`.
fn starts_with_trailer(input: &[u8], text: &[u8]) -> bool {
    let mut crc = Crc::new();
    crc.update(text);
    input.starts_with(trailer(&crc).as_flattened())
}

fn trailer(crc: &Crc) -> [[u8; 4]; 2] {
    [crc.sum(), crc.amount()].map(u32::to_le_bytes)
}

/// Why a `Decompressor` has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    #[error("invalid gzip header")]
    Header,
    #[error("corrupt deflate stream")]
    Data,
    #[error("the gzip stream does not end with a matching checksum")]
    Trailer,
    #[error(transparent)]
    Exhausted(#[from] Exhausted),
}

/// The part of a stream that a `Decompressor` expects next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Header,
    Blocks,
    Trailer,
}

/// Decompresses a stream that arrives in parts.
pub struct Decompressor {
    stage: Stage,
    /// What has arrived of the header or of the trailer.
    pending: Vec<u8>,
    state: Box<DecompressorOxide>,
    /// A ring with the latest output, which continues at `position`.
    window: Vec<u8>,
    position: usize,
    crc: Crc,
}

impl Default for Decompressor {
    fn default() -> Decompressor {
        Decompressor {
            stage: Stage::Header,
            pending: Vec::new(),
            state: Box::default(),
            window: vec![0; WINDOW_BYTES],
            position: 0,
            crc: Crc::new(),
        }
    }
}

impl Decompressor {
    pub fn memory_bytes(&self) -> usize {
        size_of::<DecompressorOxide>() + self.window.capacity() + self.pending.capacity()
    }

    /// Decompresses the next part, and appends the result to `out`. The part should be small,
    /// because it can expand a thousandfold.
    pub fn feed(
        &mut self,
        part: &[u8],
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<(), StreamError> {
        meter.try_charge_each(Rate::PARSE, part.len())?;
        match self.stage {
            Stage::Header => self.read_header(part, out, meter),
            Stage::Blocks => self.read_blocks(part, out, meter),
            Stage::Trailer => self.read_trailer(part),
        }
    }

    /// Fails unless the stream is complete and intact.
    pub fn finish(&self) -> Result<(), StreamError> {
        match self.stage {
            Stage::Header => Err(StreamError::Header),
            Stage::Trailer if self.pending == trailer(&self.crc).concat() => Ok(()),
            Stage::Blocks | Stage::Trailer => Err(StreamError::Trailer),
        }
    }

    fn read_header(
        &mut self,
        part: &[u8],
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<(), StreamError> {
        meter.try_charge(SETUP_COST + Rate::PARSE.cost(self.pending.len()))?;
        let mut bytes = std::mem::take(&mut self.pending);
        bytes.extend_from_slice(part);

        let mut input = &bytes[..];
        if GzDecoder::new(&mut input).header().is_some() {
            self.stage = Stage::Blocks;
            return self.read_blocks(input, out, meter);
        }

        self.pending = bytes;
        if self.pending.len() > HEADER_MAX { Err(StreamError::Header) } else { Ok(()) }
    }

    fn read_blocks(
        &mut self,
        mut input: &[u8],
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<(), StreamError> {
        let flags = inflate_flags::TINFL_FLAG_HAS_MORE_INPUT
            | inflate_flags::TINFL_FLAG_STOP_ON_BLOCK_BOUNDARY;

        loop {
            let (status, read, written) =
                inflate::decompress(&mut self.state, input, &mut self.window, self.position, flags);
            input = &input[read..];

            let text = &self.window[self.position..self.position + written];
            self.crc.update(text);
            out.extend_from_slice(text);
            self.position = (self.position + written) % WINDOW_BYTES;
            meter.try_charge(BLOCK_COST + Rate::DECOMPRESS.cost(written))?;

            match status {
                TINFLStatus::BlockBoundary | TINFLStatus::HasMoreOutput => {}
                TINFLStatus::NeedsMoreInput => return Ok(()),
                TINFLStatus::Done => break,
                _ => return Err(StreamError::Data),
            }
        }

        self.stage = Stage::Trailer;
        self.read_trailer(input)
    }

    fn read_trailer(&mut self, part: &[u8]) -> Result<(), StreamError> {
        if self.pending.len() + part.len() > 2 * size_of::<u32>() {
            return Err(StreamError::Trailer);
        }

        self.pending.extend_from_slice(part);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn parts_decompress_to_one_text() {
        let text: Vec<u8> =
            (0..300_000u64).flat_map(|n| format!("{} ", n * n % 1009).into_bytes()).collect();
        for part_len in [1_000, 70_000, text.len()] {
            let mut compressor = Compressor::default();
            let mut gzip = GzipStream::default();
            let mut gzip_bytes = Vec::new();
            let part_count = text.chunks(part_len).count();
            for (index, part) in text.chunks(part_len).enumerate() {
                gzip.put(
                    &mut compressor,
                    part,
                    index + 1 == part_count,
                    &mut gzip_bytes,
                    &Meter::unlimited(),
                );
            }
            assert!(gzip_bytes.len() < text.len() * 2 / 3);
            let mut plain_text = Vec::new();
            GzDecoder::new(&gzip_bytes[..]).read_to_end(&mut plain_text).unwrap();
            assert!(plain_text == text, "in parts of {part_len}");
        }
    }

    #[test]
    fn decompression_stops_at_the_turn_limit() {
        let text = vec![0; 3 << 20];
        let mut bytes = Vec::new();
        let meter = Meter::unlimited();
        GzipStream::default().put(&mut Compressor::default(), &text, true, &mut bytes, &meter);

        assert_eq!(decompress(&bytes, usize::MAX, &Meter::for_turn(0)), Err(Exhausted::Turn));
        assert!(decompress(&bytes, usize::MAX, &meter) == Ok(Some(text)));
    }

    #[test]
    fn empty_blocks_are_charged() {
        let four_empty_blocks = [0x02, 0x08, 0x20, 0x80, 0x00];
        let last_block_and_trailer = [3, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let stream =
            |count| [HEADER, &four_empty_blocks.repeat(count), &last_block_and_trailer].concat();

        assert_eq!(decompress(&stream(1), 100, &Meter::for_turn(0)), Ok(Some(Vec::new())));
        assert_eq!(decompress(&stream(1000), 100, &Meter::for_turn(0)), Err(Exhausted::Turn));

        let result = decompress_in_parts(&stream(1000), 1000, &Meter::for_turn(0));
        assert_eq!(result, Err(StreamError::Exhausted(Exhausted::Turn)));
    }

    fn decompress_in_parts(
        bytes: &[u8],
        part_len: usize,
        meter: &Meter,
    ) -> Result<Vec<u8>, StreamError> {
        let mut decompressor = Decompressor::default();
        let mut text = Vec::new();
        for part in bytes.chunks(part_len) {
            decompressor.feed(part, &mut text, meter)?;
        }
        decompressor.finish().map(|()| text)
    }

    #[test]
    fn a_stream_may_arrive_in_parts_of_any_size() {
        let text: Vec<u8> =
            (0..50_000u64).flat_map(|n| format!("{} ", n * n % 1009).into_bytes()).collect();
        let mut bytes = Vec::new();
        let meter = Meter::unlimited();
        let mut compressor = Compressor::default();
        let mut gzip = GzipStream::default();
        gzip.put(&mut compressor, &text[..70_000], false, &mut bytes, &meter);
        gzip.put(&mut compressor, &text[70_000..], true, &mut bytes, &meter);

        for part_len in [1, 7, 1000, bytes.len()] {
            let result = decompress_in_parts(&bytes, part_len, &meter);
            assert!(result.as_ref() == Ok(&text), "in parts of {part_len}");
        }
        for len in [0, 5, 20, bytes.len() - 1] {
            assert!(decompress_in_parts(&bytes[..len], 1000, &meter).is_err(), "{len} bytes");
        }

        let checksum_offset = bytes.len() - 8;
        bytes[checksum_offset] ^= 1;
        assert_eq!(decompress_in_parts(&bytes, 1000, &meter), Err(StreamError::Trailer));
    }

    #[test]
    fn a_damaged_or_long_stream_is_detected() {
        let text = b"hello ".repeat(20_000);
        let mut bytes = Vec::new();
        let meter = Meter::unlimited();
        GzipStream::default().put(&mut Compressor::default(), &text, true, &mut bytes, &meter);

        let start = decompress(&bytes, 5000, &meter).unwrap().unwrap();
        assert!(start.len() > 5000 && start.len() < text.len());
        for len in [0, 5, 20, bytes.len() - 1] {
            assert_eq!(decompress(&bytes[..len], usize::MAX, &meter), Ok(None));
        }

        let checksum_offset = bytes.len() - 8;
        bytes[checksum_offset] ^= 1;
        assert_eq!(decompress(&bytes, usize::MAX, &meter), Ok(None));
    }

    #[test]
    fn an_empty_last_part_ends_the_stream() {
        let mut compressor = Compressor::default();
        let mut gzip = GzipStream::default();
        let mut gzip_bytes = Vec::new();
        gzip.put(&mut compressor, b"hello", false, &mut gzip_bytes, &Meter::unlimited());
        gzip.put(&mut compressor, b"", true, &mut gzip_bytes, &Meter::unlimited());
        let mut plain_text = String::new();
        GzDecoder::new(&gzip_bytes[..]).read_to_string(&mut plain_text).unwrap();
        assert_eq!(plain_text, "hello");
    }
}
