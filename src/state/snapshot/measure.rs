//! Computes the length of a snapshot without writing it.

use quorate_base::PAGE;

use super::{BLOCK_HEAD, CHUNK_BYTES, CHUNK_RECORDS, HEAD, Part, RECORD, View, has_read_enough};

/// Follows the rules by which `View::advance` ends chunks, but copies no record.
pub struct Measure {
    parts: Vec<(u8, u8, Part)>,
    length: u64,
    /// The records and the bytes of the open chunk.
    records: u32,
    bytes: usize,
}

fn padded(body: usize) -> u64 {
    (HEAD + body).next_multiple_of(PAGE) as u64
}

impl Measure {
    /// `view` must not have been advanced.
    pub fn new(view: View) -> Measure {
        Measure { length: padded(view.closing.len()), parts: view.parts, records: 0, bytes: 0 }
    }

    /// Continues with at most `visits` records. Returns the length when it is known.
    pub fn advance(&mut self, visits: usize) -> Option<u64> {
        let mut reads = 0;
        for _ in 0..visits {
            match self.parts.last_mut() {
                Some((_, _, Part::Table(table))) if has_read_enough(table, &mut reads) => break,
                Some((_, _, Part::Table(table))) => match table.next() {
                    Some((key, value)) => {
                        self.bytes += RECORD + key.len() + value.len();
                        self.records += 1;
                        if self.records == CHUNK_RECORDS || self.bytes >= CHUNK_BYTES {
                            self.close();
                        }
                    }
                    None => drop(self.parts.pop()),
                },
                Some((_, _, Part::Trail(trail))) => {
                    let blocks =
                        trail.map(|block| padded(BLOCK_HEAD + 4 * block.ends.len() + block.bytes.len()));
                    self.length += blocks.sum::<u64>();
                    self.parts.pop();
                    self.close();
                }
                None => {
                    self.close();
                    return Some(self.length);
                }
            }
        }
        None
    }

    fn close(&mut self) {
        if self.records > 0 {
            self.length += padded(self.bytes);
        }
        (self.records, self.bytes) = (0, 0);
    }
}
