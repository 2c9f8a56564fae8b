//! Builds a bucket's tree from sorted keys, with one open page for each level. A page is written when it is full, and a
//! branch after its children, so no page is written twice, and only the open pages are in memory.

use ring::digest;

use super::format::{BRANCH_PAGE, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF_PAGE};

/// The page size of written files, which is etcd's default on most machines. etcd reads the page size from the file, so other
/// machines accept it too.
pub const PAGE_BYTES: usize = 4096;

/// Assigns consecutive page ids and writes the pages. The planning pass uses `PageWriter::default()`, which assigns ids but writes
/// nothing.
#[derive(Default)]
pub struct PageWriter {
    /// The id of the next page.
    pub next_id: u64,
    /// Finished pages, which the caller drains.
    pub out: Vec<u8>,
    /// The checksum of all written bytes. `None` in the planning pass, which writes nothing.
    hasher: Option<digest::Context>,
}

impl PageWriter {
    pub fn with_output() -> PageWriter {
        PageWriter { hasher: Some(digest::Context::new(&digest::SHA256)), ..PageWriter::default() }
    }

    /// Adds a page of `length` bytes with `count` elements, and overflow pages if needed. `fill` appends the bytes after the
    /// header. Returns the page's id.
    pub fn add_page(&mut self, kind: u16, count: usize, length: usize, fill: impl FnOnce(&mut Vec<u8>)) -> u64 {
        let (id, page_count) = (self.next_id, length.div_ceil(PAGE_BYTES));
        self.next_id += page_count as u64;
        if let Some(hasher) = &mut self.hasher {
            let start = self.out.len();
            Header { id, kind, count: count as u16, overflow: page_count as u32 - 1 }.write(&mut self.out);
            fill(&mut self.out);
            assert_eq!(self.out.len(), start + length, "page {id} differs from its planned length");
            self.out.resize(start + page_count * PAGE_BYTES, 0);
            hasher.update(&self.out[start..]);
        }
        id
    }

    /// Returns the remaining output, followed by the SHA-256 of all pages.
    pub fn finish(mut self) -> Vec<u8> {
        self.out.extend_from_slice(self.hasher.expect("the planning pass has no output").finish().as_ref());
        self.out
    }
}

struct Element {
    /// The element's flags. Only used in leaf pages.
    flags: u32,
    key_len: usize,
    value_len: usize,
    /// The id of the child page. Only used in branch pages.
    child: u64,
}

/// A page that is still being filled.
#[derive(Default)]
struct PageBuilder {
    elements: Vec<Element>,
    /// The keys and values. The planning pass stores only the keys.
    bytes: Vec<u8>,
    /// The current encoded size of the page.
    length: usize,
    /// The number of elements that fit into a page; 0 until the page is full.
    fitting_count: usize,
}

impl PageBuilder {
    fn add(&mut self, element: Element, key: &[u8], value: &[u8]) {
        let length = self.length.max(HEADER_BYTES) + ELEMENT_BYTES + key.len() + element.value_len;
        // When the page first overflows, record how many elements fit. Keep at least two, because bbolt requires two children in
        // a branch.
        if length > PAGE_BYTES && self.fitting_count == 0 && self.elements.len() >= 2 {
            self.fitting_count = self.elements.len();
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
    fn write(&mut self, kind: u16, count: usize, pages: &mut PageWriter) -> u64 {
        let elements = &self.elements[..count];
        let content_len: usize = elements.iter().map(|element| element.key_len + element.value_len).sum();
        let length = HEADER_BYTES + ELEMENT_BYTES * count + content_len;
        let id = pages.add_page(kind, count, length, |out| {
            let mut position = ELEMENT_BYTES * count;
            for element in elements {
                let (position_u32, key_len) = (position as u32, element.key_len as u32);
                let words = match kind {
                    LEAF_PAGE => [element.flags, position_u32, key_len, element.value_len as u32],
                    _ => [position_u32, key_len, element.child as u32, (element.child >> 32) as u32],
                };
                out.extend_from_slice(words.map(u32::to_le_bytes).as_flattened());
                position = position + element.key_len + element.value_len - ELEMENT_BYTES;
            }
            out.extend_from_slice(&self.bytes[..content_len]);
        });
        self.length -= length - HEADER_BYTES;
        self.fitting_count = 0;
        self.elements.drain(..count);
        // In the planning pass, `content_len` includes a leaf's values but `bytes` does not. A leaf is always written whole, so
        // drain all its bytes.
        let consumed_bytes = if self.elements.is_empty() { self.bytes.len() } else { content_len };
        self.bytes.drain(..consumed_bytes);
        id
    }
}

#[derive(Default)]
pub struct TreeBuilder {
    /// The open page of each level, starting with the leaf.
    levels: Vec<PageBuilder>,
    last_key: Vec<u8>,
}

impl TreeBuilder {
    /// Adds an entry. Keys must be in ascending order. The planning pass supplies only `value_len`, with an empty `value`.
    pub fn put(&mut self, flags: u32, key: &[u8], value: &[u8], value_len: usize, pages: &mut PageWriter) {
        assert!(key > &self.last_key[..], "keys must be non-empty and ascending");
        assert!(value_len <= i32::MAX as usize, "the value exceeds bbolt's limit");
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        let added_bytes = ELEMENT_BYTES + key.len() + value_len;
        match self.levels.first() {
            None => self.levels.push(PageBuilder::default()),
            Some(leaf) if leaf.length + added_bytes > PAGE_BYTES => self.flush_page(0, leaf.elements.len(), pages),
            Some(_) => {}
        }
        self.levels[0].add(Element { flags, key_len: key.len(), value_len, child: 0 }, key, value);
    }

    /// Writes the pages that are still open. Returns the id of the root page, or `None` if the tree is empty.
    pub fn finish(mut self, pages: &mut PageWriter) -> Option<u64> {
        for level in 0.. {
            let builder = self.levels.get(level)?;
            // The branch is overfull, so split off its last two elements into a separate page.
            if builder.fitting_count > 0 && level > 0 && builder.elements.len() >= 4 {
                self.flush_page(level, builder.elements.len() - 2, pages);
            }
            let count = self.levels[level].elements.len();
            if level + 1 == self.levels.len() {
                return Some(self.levels[level].write(page_kind(level), count, pages));
            }
            self.flush_page(level, count, pages);
        }
        None
    }

    /// Writes the first `count` elements of a level, and adds the page to the level above.
    fn flush_page(&mut self, level: usize, count: usize, pages: &mut PageWriter) {
        let key = self.levels[level].first_key().to_vec();
        let child = self.levels[level].write(page_kind(level), count, pages);
        if level + 1 == self.levels.len() {
            self.levels.push(PageBuilder::default());
        }
        let parent = &mut self.levels[level + 1];
        parent.add(Element { flags: 0, key_len: key.len(), value_len: 0, child }, &key, &[]);
        // Write a full branch only when two more elements follow it, so that the last page of the level has at least two
        // children.
        if parent.fitting_count > 0 && parent.elements.len() == parent.fitting_count + 2 {
            self.flush_page(level + 1, self.levels[level + 1].fitting_count, pages);
        }
    }
}

fn page_kind(level: usize) -> u16 {
    if level == 0 { LEAF_PAGE } else { BRANCH_PAGE }
}
