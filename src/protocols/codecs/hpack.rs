//! HPACK, the header compression of HTTP/2 (RFC 7541).
//!
//! The decoder supports the dynamic table and Huffman coding. The encoder uses neither: a gRPC
//! response has just three headers, so they would save little.

use std::collections::VecDeque;

use quorate_base::meter::Rate;

use super::DecodeError;
use super::hpack_tables::{HUFFMAN_CODE_BITS, STATIC_TABLE};
use super::protobuf::{put_varint, take_varint};

/// The default size of the dynamic table, in bytes.
pub const DEFAULT_TABLE_BYTES: usize = 4096;
/// The number of bytes that each entry adds to the size of the table, beyond its name and value.
const ENTRY_OVERHEAD: usize = 32;
/// The maximum decoded size of a header block, in bytes.
const BLOCK_MAX: usize = 256 << 10;

/// The decoder of one connection, with its dynamic table.
#[derive(Default)]
pub struct Decoder {
    /// The work since the last call of `take_work`.
    work: usize,
    /// The dynamic table, newest entry first.
    entries: VecDeque<Entry>,
    table_bytes: usize,
    /// The maximum size in bytes that the peer has chosen for the dynamic table. `None` stands for
    /// `DEFAULT_TABLE_BYTES`.
    table_limit: Option<usize>,
    scratch: Vec<u8>,
}

struct Entry {
    /// The name, followed by the value.
    text: Vec<u8>,
    name_len: usize,
}

impl Entry {
    fn size_bytes(&self) -> usize {
        self.text.len() + ENTRY_OVERHEAD
    }
}

fn decode_error(reason: &str) -> DecodeError {
    DecodeError(format!("invalid header block: {reason}"))
}

impl Decoder {
    /// The memory used by the dynamic table and the scratch buffer, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.table_bytes + self.scratch.capacity()
    }

    pub(crate) fn take_work(&mut self) -> usize {
        std::mem::take(&mut self.work)
    }

    /// Calls `on_header` with every name and value of a complete block. After an error the
    /// connection must close, because the dynamic table no longer matches the peer's.
    pub fn decode(
        &mut self,
        mut block: &[u8],
        mut on_header: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), DecodeError> {
        // A one-byte index can expand to a whole table entry, so limit the decoded size. The limit
        // allows any use of the static table, but only a few repetitions of large dynamic entries.
        let mut decoded_bytes = 0;
        let decoded_max = BLOCK_MAX.min(3 * DEFAULT_TABLE_BYTES + 64 * block.len());
        self.work = self.work.saturating_add(Rate::DECOMPRESS.cost(block.len()));
        while let Some(&first_byte) = block.first() {
            if first_byte & 0x80 != 0 {
                let index =
                    take_int(&mut block, 7).ok_or_else(|| decode_error("malformed index"))?;
                let (name, value) = self.entry(index)?;
                decoded_bytes += name.len() + value.len() + ENTRY_OVERHEAD;
                on_header(name, value);
            } else if first_byte & 0xe0 == 0x20 {
                let table_limit = take_int(&mut block, 5)
                    .filter(|table_limit| *table_limit <= DEFAULT_TABLE_BYTES);
                self.table_limit = Some(
                    table_limit.ok_or_else(|| decode_error("the dynamic table is too large"))?,
                );
                self.evict(0);
            } else {
                let adds_to_table = first_byte & 0x40 != 0;
                let index = take_int(&mut block, if adds_to_table { 6 } else { 4 })
                    .ok_or_else(|| decode_error("malformed index"))?;

                let mut text = std::mem::take(&mut self.scratch);
                text.clear();
                match index {
                    0 => take_string(&mut block, &mut text)
                        .ok_or_else(|| decode_error("malformed name"))?,
                    _ => text.extend_from_slice(self.entry(index)?.0),
                }
                let name_len = text.len();
                take_string(&mut block, &mut text)
                    .ok_or_else(|| decode_error("malformed value"))?;

                decoded_bytes += text.len() + ENTRY_OVERHEAD;
                on_header(&text[..name_len], &text[name_len..]);
                match adds_to_table {
                    true => self.insert(Entry { text, name_len }),
                    false => self.scratch = text,
                }
            }

            if decoded_bytes > decoded_max {
                return Err(decode_error("the headers are too large"));
            }
        }

        self.work = self.work.saturating_add(decoded_bytes);
        Ok(())
    }

    fn entry(&self, index: usize) -> Result<(&[u8], &[u8]), DecodeError> {
        let static_entry = index.checked_sub(1).and_then(|position| STATIC_TABLE.get(position));
        if let Some((name, value)) = static_entry {
            return Ok((name.as_bytes(), value.as_bytes()));
        }
        let dynamic_entry = index
            .checked_sub(STATIC_TABLE.len() + 1)
            .and_then(|position| self.entries.get(position));
        let entry = dynamic_entry.ok_or_else(|| decode_error("unknown table index"))?;
        Ok(entry.text.split_at(entry.name_len))
    }

    fn insert(&mut self, entry: Entry) {
        self.evict(entry.size_bytes());
        if self.table_bytes + entry.size_bytes() <= self.table_limit.unwrap_or(DEFAULT_TABLE_BYTES)
        {
            self.table_bytes += entry.size_bytes();
            self.entries.push_front(entry);
        }
    }

    /// Evicts the oldest entries until `needed_bytes` more bytes fit or the table is empty.
    fn evict(&mut self, needed_bytes: usize) {
        while self.table_bytes + needed_bytes > self.table_limit.unwrap_or(DEFAULT_TABLE_BYTES)
            && let Some(oldest) = self.entries.pop_back()
        {
            self.table_bytes -= oldest.size_bytes();
            self.scratch = oldest.text;
        }
    }
}

/// Appends a literal header that is not added to the dynamic table. `name` is either `(index, _)`
/// for a name in the static table, or `(0, text)` for a literal name.
pub fn put_header(block: &mut Vec<u8>, name: (u8, &[u8]), value: &[u8]) {
    match name {
        (0, text) => {
            block.push(0);
            put_string(block, text);
        }
        (index @ ..15, _) => block.push(index),
        (index, _) => block.extend_from_slice(&[15, index - 15]),
    }
    put_string(block, value);
}

/// Appends a string without Huffman coding.
pub fn put_string(block: &mut Vec<u8>, text: &[u8]) {
    if text.len() < 127 {
        block.push(text.len() as u8);
    } else {
        block.push(127);
        put_varint(block, text.len() as u64 - 127);
    }
    block.extend_from_slice(text);
}

/// Takes an HPACK integer, which starts in the low `prefix_bits` bits of its first byte.
pub fn take_int(input: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let (&first_byte, rest) = input.split_first()?;
    *input = rest;
    let mask = (1usize << prefix_bits) - 1;
    let prefix_value = first_byte as usize & mask;
    if prefix_value < mask {
        return Some(prefix_value);
    }
    let remainder = take_varint(input)?;
    usize::try_from(remainder).ok()?.checked_add(mask)
}

/// Takes a string without decoding it. Also returns whether the string is Huffman-coded.
pub fn take_raw_string<'a>(input: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_huffman = input.first()? & 0x80 != 0;
    let length = take_int(input, 7)?;
    let (bytes, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some((is_huffman, bytes))
}

fn take_string(input: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
    let (is_huffman, bytes) = take_raw_string(input)?;
    if is_huffman {
        return huffman_decode(bytes, out);
    }
    out.extend_from_slice(bytes);
    Some(())
}

/// All Huffman codes that are `bits` bits long. When left-aligned in 32 bits, these codes lie in
/// `first..end`. `first_symbol` is the index in `SYMBOLS` of the first code's symbol.
#[derive(Clone, Copy)]
struct CodeRange {
    bits: u32,
    first: u32,
    end: u64,
    first_symbol: usize,
}

const CODE_BITS_MIN: u32 = 5;
const CODE_BITS_MAX: u32 = 30;
const CODE_LENGTH_COUNT: usize = (CODE_BITS_MAX - CODE_BITS_MIN + 1) as usize;
const CODE_RANGES: [CodeRange; CODE_LENGTH_COUNT] = build_huffman_tables().0;
/// The symbols, in the order of their codes.
const SYMBOLS: [u8; 256] = build_huffman_tables().1;

const fn build_huffman_tables() -> ([CodeRange; CODE_LENGTH_COUNT], [u8; 256]) {
    let mut ranges = [CodeRange { bits: 0, first: 0, end: 0, first_symbol: 0 }; CODE_LENGTH_COUNT];
    let mut symbols = [0; 256];
    let mut symbol_count = 0;
    let mut code = 0u64;
    let mut bits = CODE_BITS_MIN;
    while bits <= CODE_BITS_MAX {
        let first = code << (32 - bits);
        let first_symbol = symbol_count;
        let mut byte = 0;
        while byte < 256 {
            if HUFFMAN_CODE_BITS[byte] as u32 == bits {
                symbols[symbol_count] = byte as u8;
                symbol_count += 1;
                code += 1;
            }
            byte += 1;
        }
        ranges[(bits - CODE_BITS_MIN) as usize] =
            CodeRange { bits, first: first as u32, end: code << (32 - bits), first_symbol };
        code <<= 1;
        bits += 1;
    }
    (ranges, symbols)
}

/// Decodes a Huffman-coded string. Returns `None` for an invalid code or invalid padding.
fn huffman_decode(input: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut bit_buffer = 0u64;
    let mut bit_count = 0u32;
    let mut rest = input.iter();
    loop {
        while bit_count <= 56
            && let Some(&byte) = rest.next()
        {
            bit_buffer |= u64::from(byte) << (56 - bit_count);
            bit_count += 8;
        }

        // The Huffman code is canonical, so left-aligned codes increase with their length. The
        // first range that ends above the next 32 bits gives the length of the next code.
        let code = (bit_buffer >> 32) as u32;
        let range = CODE_RANGES
            .iter()
            .find(|range| u64::from(code) < range.end)
            .filter(|range| range.bits <= bit_count);
        let Some(range) = range else {
            // No complete code remains. Valid padding has fewer than 8 bits, all of them ones.
            let padding = !(u64::MAX >> bit_count.min(63));
            return (bit_count < 8 && bit_buffer == padding).then_some(());
        };

        out.push(
            SYMBOLS[range.first_symbol + ((code - range.first) >> (32 - range.bits)) as usize],
        );
        bit_buffer <<= range.bits;
        bit_count -= range.bits;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_hex(decoder: &mut Decoder, hex: &str) -> Vec<String> {
        let mut headers = Vec::new();
        let text = |raw: &[u8]| String::from_utf8(raw.to_vec()).unwrap();
        let block = hex::decode(hex.replace(' ', "")).unwrap();
        decoder
            .decode(&block, |name, value| headers.push(format!("{}: {}", text(name), text(value))))
            .unwrap();
        headers
    }

    /// Decodes the example in appendix C.4 of RFC 7541: three Huffman-coded requests on one
    /// connection.
    #[test]
    fn the_examples_of_the_rfc_are_decoded() {
        let mut decoder = Decoder::default();
        let first_headers = decode_hex(&mut decoder, "8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff");
        assert_eq!(
            first_headers,
            [":method: GET", ":scheme: http", ":path: /", ":authority: www.example.com"]
        );
        let second_headers = decode_hex(&mut decoder, "8286 84be 5886 a8eb 1064 9cbf");
        assert_eq!(second_headers[3..], [":authority: www.example.com", "cache-control: no-cache"]);
        let third_headers =
            decode_hex(&mut decoder, "8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf");
        assert_eq!(
            third_headers[2..],
            [":path: /index.html", ":authority: www.example.com", "custom-key: custom-value"]
        );
        assert_eq!((decoder.entries.len(), decoder.table_bytes), (3, 164));
    }

    #[test]
    fn every_byte_has_its_code_and_padding_is_checked() {
        // Rebuild the codes of the RFC's appendix from their lengths.
        let mut codes = [(0u32, 0u32); 256];
        for range in CODE_RANGES {
            let mut symbol_index = range.first_symbol;
            let mut code = range.first >> (32 - range.bits);
            while symbol_index < 256
                && u32::from(HUFFMAN_CODE_BITS[SYMBOLS[symbol_index] as usize]) == range.bits
            {
                codes[SYMBOLS[symbol_index] as usize] = (code, range.bits);
                symbol_index += 1;
                code += 1;
            }
        }
        assert_eq!(codes[b'0' as usize], (0, 5));
        assert_eq!(codes[b'~' as usize], (0x1ffd, 13));
        assert_eq!(codes[22], (0x3fff_fffe, 30));
        let all_bytes: Vec<u8> = (0..=255).collect();
        let mut bits: Vec<bool> = Vec::new();
        for byte in &all_bytes {
            let (code, bit_count) = codes[*byte as usize];
            bits.extend((0..bit_count).rev().map(|n| code >> n & 1 == 1));
        }
        bits.resize(bits.len().next_multiple_of(8), true);
        let huffman_bytes: Vec<u8> = bits
            .chunks(8)
            .map(|octet| octet.iter().fold(0, |byte, bit| byte << 1 | u8::from(*bit)))
            .collect();
        let mut out = Vec::new();
        assert_eq!((huffman_decode(&huffman_bytes, &mut out), out), (Some(()), all_bytes));
        for input in [&[0xff][..], &[0x00], &[0x07, 0xff, 0xff, 0xff, 0xff], &[0xff; 4]] {
            // The inputs are, in order: eight bits of padding, padding with zeros, more than a byte
            // of padding, and the EOS code.
            assert_eq!(huffman_decode(input, &mut Vec::new()), None, "{input:?}");
        }
    }

    #[test]
    fn old_entries_are_evicted_and_a_peer_may_shrink_the_table() {
        let mut decoder = Decoder::default();
        for n in 0..200 {
            let mut block = vec![0x40];
            put_string(&mut block, format!("name-{n}").as_bytes());
            put_string(&mut block, &[b'v'; 60]);
            decoder.decode(&block, |_, _| {}).unwrap();
            assert!(decoder.table_bytes <= DEFAULT_TABLE_BYTES);
        }
        let mut newest_name = Vec::new();
        decoder.decode(&[0x80 | 62], |name, _| newest_name = name.to_vec()).unwrap();
        assert_eq!(newest_name, b"name-199");
        decoder.decode(&[0x20], |_, _| {}).unwrap();
        assert_eq!((decoder.entries.len(), decoder.table_bytes), (0, 0));
        assert!(decoder.decode(&[0x80 | 62], |_, _| {}).is_err());
        let oversized_table = [0x3f, 0xff, 0xff, 0x7f];
        assert!(
            decoder.decode(&oversized_table, |_, _| {}).is_err(),
            "the table may not exceed its default size"
        );
    }

    #[test]
    fn headers_round_trip() {
        let mut block = vec![0x88];
        put_header(&mut block, (31, b""), b"application/grpc");
        put_header(&mut block, (0, b"grpc-message"), &[b'm'; 300]);
        put_header(&mut block, (8, b""), b"503");
        let message = format!("grpc-message: {}", "m".repeat(300));
        let expected = [":status: 200", "content-type: application/grpc", &message, ":status: 503"];
        assert_eq!(decode_hex(&mut Decoder::default(), &hex::encode(block)), expected);
    }

    #[test]
    fn a_small_block_cannot_repeat_a_large_entry() {
        let mut decoder = Decoder::default();
        let mut block = Vec::new();
        put_header(&mut block, (0, b"name"), &[1; 4000]);
        // Set incremental indexing, which adds the header to the dynamic table at index 62.
        block[0] |= 0x40;
        decoder.decode(&block, |_, _| {}).unwrap();
        assert!(decoder.decode(&[0x80 | 62; 2], |_, _| {}).is_ok());
        assert!(decoder.decode(&[0x80 | 62; 60], |_, _| {}).is_err());
    }
}
