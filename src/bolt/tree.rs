//! Builds a bucket's tree from sorted keys, with one open page for each level. A page is written when it is full, and a
//! branch after its children, so no page is written twice, and only the open pages are in memory.

use ring::digest;

use super::format::{BRANCH_PAGE, ELEMENT, HEADER, Header, LEAF_PAGE};

/// The size of the pages that are written, which is etcd's own on most machines. On others etcd reads the size from the
/// file.
pub const PAGE: usize = 4096;

/// Numbers pages in the order in which they are written. A plan only numbers them.
pub struct Pager {
    /// The id of the next page.
    pub next: u64,
    /// Finished pages, which the caller takes away.
    pub out: Vec<u8>,
    /// The checksum of all written bytes. `None` for a plan, which writes nothing.
    sum: Option<digest::Context>,
}

impl Pager {
    pub fn new(is_plan: bool) -> Pager {
        let sum = (!is_plan).then(|| digest::Context::new(&digest::SHA256));
        Pager { next: 0, out: Vec::new(), sum }
    }

    /// Adds a page with its overflow pages: `length` bytes, which `fill` appends. Returns its number.
    pub fn page(&mut self, length: usize, fill: impl FnOnce(u64, u32, &mut Vec<u8>)) -> u64 {
        let (id, pages) = (self.next, length.div_ceil(PAGE));
        self.next += pages as u64;
        if let Some(sum) = &mut self.sum {
            let start = self.out.len();
            fill(id, pages as u32 - 1, &mut self.out);
            assert_eq!(self.out.len(), start + length, "page {id} is as long as was planned");
            self.out.resize(start + pages * PAGE, 0);
            sum.update(&self.out[start..]);
        }
        id
    }

    /// Returns the pages that are left, and the SHA-256 of all; `None` for a plan.
    pub fn finish(self) -> (Vec<u8>, Option<digest::Digest>) {
        (self.out, self.sum.map(digest::Context::finish))
    }
}

struct Element {
    /// Only in leaves.
    flags: u32,
    key_len: usize,
    value_len: usize,
    /// Only in branches.
    child: u64,
}

/// A page that is still being filled.
#[derive(Default)]
struct Open {
    elements: Vec<Element>,
    /// Keys and values. A plan has no values.
    bytes: Vec<u8>,
    /// The length that the page would have now.
    length: usize,
    /// The number of elements that fit into a page; 0 until the page is full.
    fitted: usize,
}

impl Open {
    fn add(&mut self, element: Element, key: &[u8], value: &[u8]) {
        let length = self.length.max(HEADER) + ELEMENT + key.len() + element.value_len;
        // bbolt requires at least two children in a branch.
        if length > PAGE && self.fitted == 0 && self.elements.len() >= 2 {
            self.fitted = self.elements.len();
        }
        self.length = length;
        self.elements.push(element);
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
    }

    fn first_key(&self) -> &[u8] {
        &self.bytes[..self.elements[0].key_len]
    }

    /// Writes the first `count` elements as a page.
    fn write(&mut self, kind: u16, count: usize, pager: &mut Pager) -> u64 {
        let elements = &self.elements[..count];
        let content: usize = elements.iter().map(|element| element.key_len + element.value_len).sum();
        let length = HEADER + ELEMENT * count + content;
        let id = pager.page(length, |id, overflow, out| {
            Header { id, kind, count: count as u16, overflow }.write(out);
            let mut position = ELEMENT * count;
            for element in elements {
                let lengths = [position as u32, element.key_len as u32];
                if kind == LEAF_PAGE {
                    out.extend_from_slice(&element.flags.to_le_bytes());
                    lengths.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
                    out.extend_from_slice(&(element.value_len as u32).to_le_bytes());
                } else {
                    lengths.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
                    out.extend_from_slice(&element.child.to_le_bytes());
                }
                position = position + element.key_len + element.value_len - ELEMENT;
            }
            out.extend_from_slice(&self.bytes[..content]);
        });
        self.length -= length - HEADER;
        self.fitted = 0;
        self.elements.drain(..count);
        // A plan's leaf has no values in `bytes`, but they count in `content`. Leaves are always written completely.
        let gone = if self.elements.is_empty() { self.bytes.len() } else { content };
        self.bytes.drain(..gone);
        id
    }
}

#[derive(Default)]
pub struct Tree {
    /// The leaf, then the branches above it.
    levels: Vec<Open>,
    last: Vec<u8>,
}

impl Tree {
    /// Keys must ascend. `value`: empty in a plan, which needs only its length.
    pub fn put(&mut self, flags: u32, key: &[u8], value: &[u8], value_len: usize, pager: &mut Pager) {
        assert!(key > &self.last[..], "keys ascend, and none is empty");
        assert!(value_len <= i32::MAX as usize, "bbolt has no longer values");
        self.last.clear();
        self.last.extend_from_slice(key);
        let more = ELEMENT + key.len() + value_len;
        match self.levels.first() {
            None => self.levels.push(Open::default()),
            Some(leaf) if leaf.length + more > PAGE => self.close(0, leaf.elements.len(), pager),
            Some(_) => {}
        }
        self.levels[0].add(Element { flags, key_len: key.len(), value_len, child: 0 }, key, value);
    }

    /// Writes the pages that are still open. Returns the number of the root page, or `None` if there was no key.
    pub fn finish(mut self, pager: &mut Pager) -> Option<u64> {
        for level in 0.. {
            let open = self.levels.get(level)?;
            // There are more elements than fit: the last two get a page of their own.
            if open.fitted > 0 && level > 0 && open.elements.len() >= 4 {
                self.close(level, open.elements.len() - 2, pager);
            }
            let count = self.levels[level].elements.len();
            if level + 1 == self.levels.len() {
                return Some(self.levels[level].write(kind(level), count, pager));
            }
            self.close(level, count, pager);
        }
        None
    }

    /// Writes the first `count` elements of a level, and adds the page to the level above.
    fn close(&mut self, level: usize, count: usize, pager: &mut Pager) {
        let key = self.levels[level].first_key().to_vec();
        let child = self.levels[level].write(kind(level), count, pager);
        if level + 1 == self.levels.len() {
            self.levels.push(Open::default());
        }
        let parent = &mut self.levels[level + 1];
        parent.add(Element { flags: 0, key_len: key.len(), value_len: 0, child }, &key, &[]);
        // Two elements are held back, so that the last page of a level never has fewer.
        if parent.fitted > 0 && parent.elements.len() == parent.fitted + 2 {
            self.close(level + 1, self.levels[level + 1].fitted, pager);
        }
    }
}

fn kind(level: usize) -> u16 {
    if level == 0 { LEAF_PAGE } else { BRANCH_PAGE }
}
