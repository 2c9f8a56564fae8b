//! Streaming gzip. Each part is compressed independently, so a stream keeps only a checksum between parts. Any number of streams
//! can therefore share one compressor.

use flate2::{Compress, Compression, Crc, FlushCompress, Status};

/// The gzip header: deflate, no file name, no timestamp, unknown operating system.
const HEAD: &[u8] = &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// A compressor. It has large buffers, so callers should reuse it.
#[derive(Default)]
pub struct Press(Option<Compress>);

/// The state of one gzip stream.
#[derive(Default)]
pub struct Gzip {
    sum: Crc,
    begun: bool,
}

impl Press {
    fn pack(&mut self, bytes: &[u8], is_last: bool, out: &mut Vec<u8>) {
        let deflate = self.0.get_or_insert_with(|| Compress::new(Compression::fast(), false));
        deflate.reset();
        let flush = if is_last { FlushCompress::Finish } else { FlushCompress::Sync };
        loop {
            out.reserve(64 + bytes.len() / 4);
            let rest = &bytes[deflate.total_in() as usize..];
            let status = deflate.compress_vec(rest, out, flush).expect("packing cannot fail");
            let is_through = if is_last { status == Status::StreamEnd } else { out.len() < out.capacity() };
            if is_through {
                return;
            }
        }
    }
}

impl Gzip {
    /// Compresses the next part and appends it to `out`.
    pub fn put(&mut self, press: &mut Press, part: &[u8], is_last: bool, out: &mut Vec<u8>) {
        if !std::mem::replace(&mut self.begun, true) {
            out.extend_from_slice(HEAD);
        }
        self.sum.update(part);
        press.pack(part, is_last, out);
        if is_last {
            out.extend_from_slice(&self.sum.sum().to_le_bytes());
            out.extend_from_slice(&self.sum.amount().to_le_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn parts_decompress_to_one_text() {
        let text: Vec<u8> = (0..300_000u64).flat_map(|n| format!("{} ", n * n % 1009).into_bytes()).collect();
        for size in [1_000, 70_000, text.len()] {
            let (mut press, mut gzip, mut packed) = (Press::default(), Gzip::default(), Vec::new());
            let parts = text.chunks(size).count();
            for (nth, part) in text.chunks(size).enumerate() {
                gzip.put(&mut press, part, nth + 1 == parts, &mut packed);
            }
            assert!(packed.len() < text.len() * 2 / 3);
            let mut unpacked = Vec::new();
            flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut unpacked).unwrap();
            assert!(unpacked == text, "in parts of {size}");
        }
    }

    #[test]
    fn an_empty_last_part_ends_the_stream() {
        let (mut press, mut gzip, mut packed) = (Press::default(), Gzip::default(), Vec::new());
        gzip.put(&mut press, b"hello", false, &mut packed);
        gzip.put(&mut press, b"", true, &mut packed);
        let mut unpacked = String::new();
        flate2::read::GzDecoder::new(&packed[..]).read_to_string(&mut unpacked).unwrap();
        assert_eq!(unpacked, "hello");
    }
}
