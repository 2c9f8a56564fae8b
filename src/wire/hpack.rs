//! HPACK, the header compression of HTTP/2 (RFC 7541).
//!
//! The decoder supports the dynamic table and Huffman coding. The encoder uses only the static table, because a gRPC response has
//! just three headers.

use std::collections::VecDeque;

use super::Malformed;
use super::protobuf::{put_varint, take_varint};
use super::tables::{BITS, STATIC};

/// The default size of the dynamic table, in bytes.
pub const TABLE: usize = 4096;
/// The overhead that each entry adds to the size of the table.
const ENTRY: usize = 32;
/// The maximum decoded size of a header block.
const BLOCK_MAX: usize = 256 << 10;

/// The decoder of one connection, with its dynamic table.
#[derive(Default)]
pub struct Decoder {
    /// The dynamic table, newest entry first.
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The table size that the peer has chosen. `None` stands for `TABLE`.
    bound: Option<usize>,
    spare: Vec<u8>,
}

struct Entry {
    /// The name, followed by the value.
    text: Vec<u8>,
    name: usize,
}

impl Entry {
    fn size(&self) -> usize {
        self.text.len() + ENTRY
    }
}

fn broken(what: &str) -> Malformed {
    Malformed(format!("invalid header block: {what}"))
}

impl Decoder {
    /// The bytes of the dynamic table and the scratch buffer.
    pub fn memory(&self) -> usize {
        self.bytes + self.spare.capacity()
    }

    /// Calls `each` with every name and value of a complete block. After an error the connection must close, because the dynamic
    /// table no longer matches the peer's.
    pub fn decode(&mut self, mut block: &[u8], mut each: impl FnMut(&[u8], &[u8])) -> Result<(), Malformed> {
        // One byte can name a whole entry. Allow any use of the static table, but few repetitions of the dynamic one.
        let (mut total, max) = (0, BLOCK_MAX.min(3 * TABLE + 64 * block.len()));
        while let Some(&first) = block.first() {
            if first & 0x80 != 0 {
                let index = take_int(&mut block, 7).ok_or_else(|| broken("malformed index"))?;
                let (name, value) = self.entry(index)?;
                total += name.len() + value.len() + ENTRY;
                each(name, value);
            } else if first & 0xe0 == 0x20 {
                let bound = take_int(&mut block, 5).filter(|bound| *bound <= TABLE);
                self.bound = Some(bound.ok_or_else(|| broken("the dynamic table is too large"))?);
                self.evict(0);
            } else {
                let is_kept = first & 0x40 != 0;
                let index = take_int(&mut block, if is_kept { 6 } else { 4 })
                    .ok_or_else(|| broken("malformed index"))?;
                let mut text = std::mem::take(&mut self.spare);
                text.clear();
                match index {
                    0 => take_string(&mut block, &mut text).ok_or_else(|| broken("malformed name"))?,
                    _ => text.extend_from_slice(self.entry(index)?.0),
                }
                let name = text.len();
                take_string(&mut block, &mut text).ok_or_else(|| broken("malformed value"))?;
                total += text.len() + ENTRY;
                each(&text[..name], &text[name..]);
                match is_kept {
                    true => self.keep(Entry { text, name }),
                    false => self.spare = text,
                }
            }
            if total > max {
                return Err(broken("the headers are too large"));
            }
        }
        Ok(())
    }

    fn entry(&self, index: usize) -> Result<(&[u8], &[u8]), Malformed> {
        let known = index.checked_sub(1).and_then(|at| STATIC.get(at));
        if let Some((name, value)) = known {
            return Ok((name.as_bytes(), value.as_bytes()));
        }
        let kept = index.checked_sub(STATIC.len() + 1).and_then(|at| self.entries.get(at));
        kept.map(|entry| entry.text.split_at(entry.name)).ok_or_else(|| broken("unknown table index"))
    }

    fn keep(&mut self, entry: Entry) {
        self.evict(entry.size());
        if self.bytes + entry.size() <= self.bound.unwrap_or(TABLE) {
            self.bytes += entry.size();
            self.entries.push_front(entry);
        }
    }

    /// Evicts entries until `more` bytes fit or the table is empty.
    fn evict(&mut self, more: usize) {
        while self.bytes + more > self.bound.unwrap_or(TABLE)
            && let Some(oldest) = self.entries.pop_back()
        {
            self.bytes -= oldest.size();
            self.spare = oldest.text;
        }
    }
}

/// Appends a literal header without indexing. `name` is an index into the static table, or 0 and the literal name.
pub fn put(block: &mut Vec<u8>, name: (u8, &[u8]), value: &[u8]) {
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

/// Takes an integer that starts in the low `prefix` bits of its first byte.
pub fn take_int(input: &mut &[u8], prefix: u32) -> Option<usize> {
    let (&first, rest) = input.split_first()?;
    *input = rest;
    let mask = (1usize << prefix) - 1;
    let small = first as usize & mask;
    if small < mask {
        return Some(small);
    }
    let more = take_varint(input)?;
    usize::try_from(more).ok()?.checked_add(mask)
}

/// Takes a string without decoding it. Also returns whether it is Huffman-coded.
pub fn take_raw<'a>(input: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let huffman = input.first()? & 0x80 != 0;
    let length = take_int(input, 7)?;
    let (bytes, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some((huffman, bytes))
}

fn take_string(input: &mut &[u8], into: &mut Vec<u8>) -> Option<()> {
    let (huffman, bytes) = take_raw(input)?;
    if huffman {
        return unpack(bytes, into);
    }
    into.extend_from_slice(bytes);
    Some(())
}

/// The Huffman codes of one length. Left-aligned in 32 bits, they span `first..end`. `byte` is the index of the first code's
/// symbol in `BYTES`.
#[derive(Clone, Copy)]
struct Class {
    bits: u32,
    first: u32,
    end: u64,
    byte: usize,
}

const BITS_LEAST: u32 = 5;
const BITS_MOST: u32 = 30;
const CLASSES: [Class; (BITS_MOST - BITS_LEAST + 1) as usize] = classes().0;
/// The symbols, in the order of their codes.
const BYTES: [u8; 256] = classes().1;

const fn classes() -> ([Class; (BITS_MOST - BITS_LEAST + 1) as usize], [u8; 256]) {
    let mut classes = [Class { bits: 0, first: 0, end: 0, byte: 0 }; (BITS_MOST - BITS_LEAST + 1) as usize];
    let (mut bytes, mut count, mut code, mut bits) = ([0; 256], 0, 0u64, BITS_LEAST);
    while bits <= BITS_MOST {
        let first = code << (32 - bits);
        let start = count;
        let mut byte = 0;
        while byte < 256 {
            if BITS[byte] as u32 == bits {
                bytes[count] = byte as u8;
                count += 1;
                code += 1;
            }
            byte += 1;
        }
        classes[(bits - BITS_LEAST) as usize] =
            Class { bits, first: first as u32, end: code << (32 - bits), byte: start };
        code <<= 1;
        bits += 1;
    }
    (classes, bytes)
}

/// Decodes a Huffman-coded string. Returns `None` for an invalid code or invalid padding.
fn unpack(coded: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let (mut word, mut have, mut rest) = (0u64, 0u32, coded.iter());
    loop {
        while have <= 56
            && let Some(&byte) = rest.next()
        {
            word |= u64::from(byte) << (56 - have);
            have += 8;
        }
        let code = (word >> 32) as u32;
        let class =
            CLASSES.iter().find(|class| u64::from(code) < class.end).filter(|class| class.bits <= have);
        let Some(class) = class else {
            let padding = !(u64::MAX >> have.min(63));
            return (have < 8 && word == padding).then_some(());
        };
        out.push(BYTES[class.byte + ((code - class.first) >> (32 - class.bits)) as usize]);
        word <<= class.bits;
        have -= class.bits;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let digits: Vec<u8> = hex.bytes().filter(|b| *b != b' ').collect();
        hex::decode(digits).unwrap()
    }

    fn read(decoder: &mut Decoder, hex: &str) -> Vec<String> {
        let mut all = Vec::new();
        let text = |b: &[u8]| String::from_utf8(b.to_vec()).unwrap();
        decoder
            .decode(&bytes(hex), |name, value| all.push(format!("{}: {}", text(name), text(value))))
            .unwrap();
        all
    }

    /// RFC 7541, C.4: three Huffman-coded requests on one connection.
    #[test]
    fn the_examples_of_the_rfc_are_decoded() {
        let mut decoder = Decoder::default();
        let first = read(&mut decoder, "8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff");
        assert_eq!(first, [":method: GET", ":scheme: http", ":path: /", ":authority: www.example.com"]);
        let second = read(&mut decoder, "8286 84be 5886 a8eb 1064 9cbf");
        assert_eq!(second[3..], [":authority: www.example.com", "cache-control: no-cache"]);
        let third = read(&mut decoder, "8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf");
        assert_eq!(
            third[2..],
            [":path: /index.html", ":authority: www.example.com", "custom-key: custom-value"]
        );
        assert_eq!((decoder.entries.len(), decoder.bytes), (3, 164));
    }

    #[test]
    fn every_byte_has_its_code_and_padding_is_checked() {
        // Rebuild the codes of the RFC's appendix from their lengths.
        let mut codes = [(0u32, 0u32); 256];
        for class in CLASSES {
            let mut at = class.byte;
            let mut code = class.first >> (32 - class.bits);
            while at < 256 && u32::from(BITS[BYTES[at] as usize]) == class.bits {
                codes[BYTES[at] as usize] = (code, class.bits);
                (at, code) = (at + 1, code + 1);
            }
        }
        assert_eq!(codes[b'0' as usize], (0, 5));
        assert_eq!(codes[b'~' as usize], (0x1ffd, 13));
        assert_eq!(codes[22], (0x3fff_fffe, 30));
        let all: Vec<u8> = (0..=255).collect();
        let mut bits: Vec<bool> = Vec::new();
        for byte in &all {
            let (code, count) = codes[*byte as usize];
            bits.extend((0..count).rev().map(|n| code >> n & 1 == 1));
        }
        bits.resize(bits.len().next_multiple_of(8), true);
        let packed: Vec<u8> = bits
            .chunks(8)
            .map(|eight| eight.iter().fold(0, |byte, bit| byte << 1 | u8::from(*bit)))
            .collect();
        let mut out = Vec::new();
        assert_eq!((unpack(&packed, &mut out), out), (Some(()), all));
        for bad in [&[0xff][..], &[0x00], &[0x07, 0xff, 0xff, 0xff, 0xff], &[0xff; 4]] {
            // Eight bits of padding; padding with zeros; more than a byte of padding; the EOS code.
            assert_eq!(unpack(bad, &mut Vec::new()), None, "{bad:?}");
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
            assert!(decoder.bytes <= TABLE);
        }
        let mut newest = Vec::new();
        decoder.decode(&[0x80 | 62], |name, _| newest = name.to_vec()).unwrap();
        assert_eq!(newest, b"name-199");
        decoder.decode(&[0x20], |_, _| {}).unwrap();
        assert_eq!((decoder.entries.len(), decoder.bytes), (0, 0));
        assert!(decoder.decode(&[0x80 | 62], |_, _| {}).is_err());
        assert!(
            decoder.decode(&[0x3f, 0xff, 0xff, 0x7f], |_, _| {}).is_err(),
            "a larger table than it was given"
        );
    }

    #[test]
    fn headers_round_trip() {
        let mut block = vec![0x88];
        put(&mut block, (31, b""), b"application/grpc");
        put(&mut block, (0, b"grpc-message"), &[b'm'; 300]);
        put(&mut block, (8, b""), b"503");
        let mut all = Vec::new();
        Decoder::default().decode(&block, |name, value| all.push((name.to_vec(), value.to_vec()))).unwrap();
        assert_eq!(all[0], (b":status".to_vec(), b"200".to_vec()));
        assert_eq!(all[1], (b"content-type".to_vec(), b"application/grpc".to_vec()));
        assert_eq!(all[2], (b"grpc-message".to_vec(), vec![b'm'; 300]));
        assert_eq!(all[3], (b":status".to_vec(), b"503".to_vec()));
    }

    #[test]
    fn a_small_block_cannot_repeat_a_large_entry() {
        let (mut decoder, mut block) = (Decoder::default(), Vec::new());
        put(&mut block, (0, b"name"), &[1; 4000]);
        block[0] |= 0x40; // Adds the header to the table, with the index 62.
        decoder.decode(&block, |_, _| {}).unwrap();
        assert!(decoder.decode(&[0x80 | 62; 2], |_, _| {}).is_ok());
        assert!(decoder.decode(&[0x80 | 62; 60], |_, _| {}).is_err());
    }
}
