//! Reads the elements of a page in order, and validates each element before its bytes are used.

use std::ops::Range;

use super::Corruption;
use super::format::{
    BRANCH_PAGE, ELEMENT_BYTES, HEADER_BYTES, Header, IS_BUCKET, LEAF_PAGE, take_u32, take_u64,
};

pub struct Page {
    pub id: u64,
    pub is_leaf: bool,
    pub bytes: Vec<u8>,
    element_count: usize,
    /// The index of the next element.
    next_index: usize,
    /// The offset of the next element's key.
    key_offset: usize,
}

/// The byte ranges of an element's key and value within its page.
#[derive(Clone, Debug, Default)]
pub struct Element {
    pub key: Range<usize>,
    /// The byte range of the value. Branch pages have no values, so the range is empty there.
    pub value: Range<usize>,
    pub is_bucket: bool,
    /// The id of the child page, whose keys start at `key`. It is 0 for an element of a leaf page.
    pub child: u64,
}

impl Page {
    /// Validates the page header. `id` identifies the page in errors. An inline page uses the id of
    /// the page that contains it.
    pub fn new(id: u64, bytes: Vec<u8>) -> Result<Page, Corruption> {
        let header = Header::decode(&bytes).ok_or(Corruption::ShortPage)?;
        if header.kind != BRANCH_PAGE && header.kind != LEAF_PAGE {
            return Err(Corruption::WrongPageKind(header.kind));
        }
        let count = usize::from(header.count);
        let key_offset = HEADER_BYTES + ELEMENT_BYTES * count;
        if key_offset > bytes.len() {
            return Err(Corruption::TooManyElements { count, page_bytes: bytes.len() });
        }
        Ok(Page {
            id,
            is_leaf: header.kind == LEAF_PAGE,
            bytes,
            element_count: count,
            next_index: 0,
            key_offset,
        })
    }

    pub fn is_empty(&self) -> bool {
        self.element_count == 0
    }

    /// Returns the next element. The page's keys and values must follow its element headers without
    /// gaps, as bbolt writes them. This rule detects a corrupt length or count, and ensures that no
    /// byte is read twice.
    pub fn next_element(&mut self) -> Result<Option<Element>, Corruption> {
        if self.next_index == self.element_count {
            return Ok(None);
        }
        let start = HEADER_BYTES + ELEMENT_BYTES * self.next_index;
        let element =
            self.decode_element(start).ok_or(Corruption::MalformedElement(self.next_index))?;
        self.next_index += 1;
        self.key_offset = element.value.end;
        Ok(Some(element))
    }

    fn decode_element(&self, start: usize) -> Option<Element> {
        let mut header = self.bytes.get(start..start + ELEMENT_BYTES)?;
        let flags = if self.is_leaf { take_u32(&mut header)? } else { 0 };
        let position = take_u32(&mut header)? as usize;
        let key_len = take_u32(&mut header)? as usize;
        let (value_len, child) = if self.is_leaf {
            (take_u32(&mut header)? as usize, 0)
        } else {
            (0, take_u64(&mut header)?)
        };
        let key = self.key_offset..self.key_offset.checked_add(key_len)?;
        let value = key.end..key.end.checked_add(value_len)?;
        let is_valid =
            start + position == self.key_offset && key_len > 0 && value.end <= self.bytes.len();
        is_valid.then_some(Element { key, value, is_bucket: flags & IS_BUCKET != 0, child })
    }
}
