//! Builds a bucket's B+ tree from sorted keys, with one unfinished page for each level. A page is
//! written when it is full, and a branch is written after its children. No page is written twice,
//! and only the unfinished pages are kept in memory.

use ring::digest;

use super::format::{BRANCH_PAGE, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF_PAGE};

/// The page size of written files, which is etcd's default on most machines. etcd reads the page
/// size from the file, so other machines accept it too.
pub const PAGE_BYTES: usize = 4096;

/// Assigns consecutive page ids and writes the pages. The planning pass (see `LayoutPlanner`) uses
/// `PageWriter::default()`, which assigns ids but writes nothing.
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

    /// Adds a page of `size_bytes` bytes, including its header, with `count` elements. Adds
    /// overflow pages if needed. `fill` appends the bytes after the header. Returns the page's id.
    pub fn add_page(
        &mut self,
        kind: u16,
        count: usize,
        size_bytes: usize,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let id = self.next_id;
        let page_count = size_bytes.div_ceil(PAGE_BYTES);
        self.next_id += page_count as u64;
        if let Some(hasher) = &mut self.hasher {
            let start = self.out.len();
            Header { id, kind, count: count as u16, overflow: page_count as u32 - 1 }
                .write(&mut self.out);
            fill(&mut self.out);
            assert_eq!(
                self.out.len(),
                start + size_bytes,
                "page {id} differs from its planned length"
            );
            self.out.resize(start + page_count * PAGE_BYTES, 0);
            hasher.update(&self.out[start..]);
        }
        id
    }

    /// Returns the remaining output, followed by the SHA-256 of all pages.
    pub fn finish(mut self) -> Vec<u8> {
        self.out.extend_from_slice(
            self.hasher.expect("the planning pass has no output").finish().as_ref(),
        );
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
    /// The concatenated keys and values of the elements. The planning pass stores only the keys.
    contents: Vec<u8>,
    /// The size in bytes that the page would have if it were written now.
    size_bytes: usize,
    /// The number of leading elements that fit into one page. It is 0 until the elements have
    /// exceeded the page size.
    fitting_count: usize,
}

impl PageBuilder {
    fn add(&mut self, element: Element, key: &[u8], value: &[u8]) {
        let size_bytes =
            self.size_bytes.max(HEADER_BYTES) + ELEMENT_BYTES + key.len() + element.value_len;
        // When the page first overflows, record how many elements fit. Keep at least two, because
        // bbolt requires two children in a branch.
        if size_bytes > PAGE_BYTES && self.fitting_count == 0 && self.elements.len() >= 2 {
            self.fitting_count = self.elements.len();
        }
        self.size_bytes = size_bytes;
        self.elements.push(element);
        self.contents.extend_from_slice(key);
        self.contents.extend_from_slice(value);
    }

    fn first_key(&self) -> &[u8] {
        &self.contents[..self.elements[0].key_len]
    }

    /// Writes the first `count` elements as a page and removes them from the builder. Returns the
    /// page's id.
    fn write(&mut self, kind: u16, count: usize, pages: &mut PageWriter) -> u64 {
        let elements = &self.elements[..count];
        let content_len: usize =
            elements.iter().map(|element| element.key_len + element.value_len).sum();
        let size_bytes = HEADER_BYTES + ELEMENT_BYTES * count + content_len;

        let id = pages.add_page(kind, count, size_bytes, |out| {
            let mut position = ELEMENT_BYTES * count;
            for element in elements {
                let position_u32 = position as u32;
                let key_len = element.key_len as u32;
                let words = match kind {
                    LEAF_PAGE => [element.flags, position_u32, key_len, element.value_len as u32],
                    _ => {
                        [position_u32, key_len, element.child as u32, (element.child >> 32) as u32]
                    }
                };
                out.extend_from_slice(words.map(u32::to_le_bytes).as_flattened());
                position = position + element.key_len + element.value_len - ELEMENT_BYTES;
            }
            out.extend_from_slice(&self.contents[..content_len]);
        });

        self.size_bytes -= size_bytes - HEADER_BYTES;
        self.fitting_count = 0;
        self.elements.drain(..count);
        // In the planning pass, `content_len` includes a leaf's values but `contents` does not. A
        // leaf is always written whole, so drain all its bytes.
        let consumed_bytes =
            if self.elements.is_empty() { self.contents.len() } else { content_len };
        self.contents.drain(..consumed_bytes);
        id
    }
}

#[derive(Default)]
pub struct TreeBuilder {
    /// The unfinished page of each level of the tree, starting with the leaf.
    levels: Vec<PageBuilder>,
    last_key: Vec<u8>,
}

impl TreeBuilder {
    /// Adds an entry. Keys must be in ascending order. The planning pass supplies only `value_len`,
    /// with an empty `value`.
    pub fn put(
        &mut self,
        flags: u32,
        key: &[u8],
        value: &[u8],
        value_len: usize,
        pages: &mut PageWriter,
    ) {
        assert!(key > &self.last_key[..], "keys must be non-empty and ascending");
        assert!(value_len <= i32::MAX as usize, "the value exceeds bbolt's limit");
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        let added_bytes = ELEMENT_BYTES + key.len() + value_len;
        match self.levels.first() {
            None => self.levels.push(PageBuilder::default()),
            Some(leaf) if leaf.size_bytes + added_bytes > PAGE_BYTES => {
                self.flush_page(0, leaf.elements.len(), pages)
            }
            Some(_) => {}
        }
        self.levels[0].add(Element { flags, key_len: key.len(), value_len, child: 0 }, key, value);
    }

    /// Writes the unfinished pages. Returns the id of the root page, or `None` if the tree is
    /// empty.
    pub fn finish(mut self, pages: &mut PageWriter) -> Option<u64> {
        for level in 0.. {
            let builder = self.levels.get(level)?;
            // If this is a branch whose elements exceed one page, write all but the last two as a
            // page of their own first.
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

    /// Writes the first `count` elements of a level as a page, and adds an element for that page to
    /// the level above.
    fn flush_page(&mut self, level: usize, count: usize, pages: &mut PageWriter) {
        let key = self.levels[level].first_key().to_vec();
        let child = self.levels[level].write(page_kind(level), count, pages);
        if level + 1 == self.levels.len() {
            self.levels.push(PageBuilder::default());
        }
        let parent = &mut self.levels[level + 1];
        parent.add(Element { flags: 0, key_len: key.len(), value_len: 0, child }, &key, &[]);
        // Write a full branch only when two more elements follow it, so that the last page of the
        // level has at least two children.
        if parent.fitting_count > 0 && parent.elements.len() == parent.fitting_count + 2 {
            self.flush_page(level + 1, self.levels[level + 1].fitting_count, pages);
        }
    }
}

fn page_kind(level: usize) -> u16 {
    if level == 0 { LEAF_PAGE } else { BRANCH_PAGE }
}
