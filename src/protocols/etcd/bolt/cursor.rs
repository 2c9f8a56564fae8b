//! Iterates over a bucket's keys, in order.

use super::format::{BUCKET_BYTES, Header, take_u64};
use super::page::{Element, Page};
use super::page_set::PageSet;
use super::{Corruption, Database, Error, InvalidRecord, Source};

/// An entry of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// Whether the value is a nested bucket. See `Cursor::enter_bucket`.
    pub is_bucket: bool,
}

/// A cursor over one bucket. It keeps in memory one page for each level of the bucket's tree, and
/// one bit for each page of the file.
pub struct Cursor<'a, S> {
    database: &'a mut Database<S>,
    /// The bucket's name, for error messages.
    bucket_name: String,
    visited_pages: PageSet,
    is_inline: bool,
    /// The pages from the bucket's root to the current leaf.
    path: Vec<Page>,
    /// The entry that was returned last, on the last page of `path`.
    current_element: Element,
    /// The last key read, for checking the key order. The next key may be equal only if this key
    /// came from a branch page.
    last_key: Vec<u8>,
    is_last_key_in_leaf: bool,
}

impl<'a, S: Source> Cursor<'a, S> {
    /// Opens the bucket named `bucket`. `value` is the value of the bucket's entry in its parent
    /// bucket. It holds the id of the root page or, if that id is 0, an inline page. `page` is the
    /// id of the page that contains the entry.
    pub(super) fn new(
        database: &'a mut Database<S>,
        bucket: &[u8],
        value: &[u8],
        page: u64,
        visited_pages: PageSet,
    ) -> Result<Cursor<'a, S>, Error> {
        let mut cursor = Cursor {
            database,
            bucket_name: bucket.escape_ascii().to_string(),
            visited_pages,
            is_inline: false,
            path: Vec::new(),
            current_element: Element::default(),
            last_key: Vec::new(),
            is_last_key_in_leaf: false,
        };
        let root_page = match (take_u64(&mut &*value), value.get(BUCKET_BYTES..)) {
            (Some(0), Some(inline)) => {
                cursor.is_inline = true;
                Page::new(page, inline.to_vec())
                    .map_err(|reason| cursor.corruption(page, reason))?
            }
            (Some(root), Some(_)) => cursor.load_page(page, root)?,
            _ => return Err(cursor.corruption(page, Corruption::ShortBucket)),
        };
        if !root_page.is_leaf && root_page.is_empty() {
            return Err(cursor.corruption(root_page.id, Corruption::EmptyBranch));
        }
        cursor.path.push(root_page);
        Ok(cursor)
    }

    /// Returns the next entry, or `None` at the end of the bucket.
    // The entry borrows from the cursor, which `Iterator` does not allow.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<Entry<'_>>, Error> {
        if !self.advance()? {
            return Ok(None);
        }
        let Element { key, value, is_bucket, .. } = self.current_element.clone();
        let page = self.path.last().map_or(&[][..], |page| &page.bytes);
        Ok(Some(Entry { key: &page[key], value: &page[value], is_bucket }))
    }

    /// Returns the next entry as the record that `decode` makes of its key and value, or `None` at
    /// the end of the bucket.
    pub fn next_record<'b, T>(
        &'b mut self,
        decode: impl FnOnce(&'b [u8], &'b [u8]) -> Result<T, InvalidRecord>,
    ) -> Result<Option<T>, Error> {
        if !self.advance()? {
            return Ok(None);
        }
        let Some(page) = self.path.last() else { return Ok(None) };
        let Element { key, value, is_bucket, .. } = self.current_element.clone();
        let key = &page.bytes[key];
        let value = &page.bytes[value];
        let result = if is_bucket { Err(InvalidRecord::Bucket) } else { decode(key, value) };
        result
            .map(Some)
            .map_err(|reason| self.corruption(page.id, Corruption::Record(key.to_vec(), reason)))
    }

    /// Descends into the nested bucket that `next` has just returned. Skips the rest of the current
    /// bucket.
    pub fn enter_bucket(self) -> Result<Cursor<'a, S>, Error> {
        let Element { key, value, is_bucket, .. } = self.current_element.clone();
        match self.path.last() {
            Some(page) if is_bucket => Cursor::new(
                self.database,
                &page.bytes[key],
                &page.bytes[value],
                page.id,
                self.visited_pages,
            ),
            _ => {
                Err(self.corruption(self.page_id(), Corruption::NotABucket(self.last_key.clone())))
            }
        }
    }

    /// Returns the visited pages, so that a scan of another bucket can detect pages that are
    /// referenced twice.
    pub(super) fn into_visited_pages(self) -> PageSet {
        self.visited_pages
    }

    /// The id of the page that holds the entry returned last.
    pub(super) fn page_id(&self) -> u64 {
        self.path.last().map_or(0, |page| page.id)
    }

    fn advance(&mut self) -> Result<bool, Error> {
        while let Some(page) = self.path.last_mut() {
            let id = page.id;
            let element = match page.next_element() {
                Ok(Some(element)) => element,
                Ok(None) => {
                    self.path.pop();
                    continue;
                }
                Err(reason) => return Err(self.corruption(id, reason)),
            };
            if self.is_inline && (element.is_bucket || !page.is_leaf) {
                return Err(self.corruption(id, Corruption::NestedInInlineBucket));
            }

            // Check that the keys ascend. Branch keys take part, which ensures that all keys of a
            // child page lie between its key in the branch and the branch's next key.
            let key = &page.bytes[element.key.clone()];
            if key < &self.last_key[..] || self.is_last_key_in_leaf && key == self.last_key {
                let reason = Corruption::KeyOutOfOrder(key.to_vec());
                return Err(self.corruption(id, reason));
            }

            self.last_key.clear();
            self.last_key.extend_from_slice(key);
            self.is_last_key_in_leaf = page.is_leaf;
            if page.is_leaf {
                self.current_element = element;
                return Ok(true);
            }

            let child = self.load_page(id, element.child)?;
            if child.is_empty() {
                return Err(self.corruption(child.id, Corruption::EmptyPage));
            }
            self.path.push(child);
        }
        Ok(false)
    }

    /// Reads and validates the page `id`, which the page `parent_id` refers to.
    fn load_page(&mut self, parent_id: u64, id: u64) -> Result<Page, Error> {
        let meta = self.database.meta();
        let page_count = meta.page_count;
        let page_size = u64::from(meta.page_size);
        if id < 2 || id >= page_count {
            return Err(self.corruption(parent_id, Corruption::ChildOutOfRange { id, page_count }));
        }
        let mut bytes = vec![0; page_size as usize];
        self.database.read(id * page_size, &mut bytes)?;
        let Some(header) = Header::decode(&bytes).filter(|header| header.id == id) else {
            return Err(self.corruption(id, Corruption::WrongPageId));
        };
        let overflow = u64::from(header.overflow);
        if overflow >= page_count - id {
            return Err(self.corruption(id, Corruption::OverflowBeyondEnd(overflow)));
        }
        if let Some(duplicate) = (id..=id + overflow).find(|page| !self.visited_pages.insert(*page))
        {
            return Err(self.corruption(parent_id, Corruption::ChildInUse(duplicate)));
        }
        if overflow > 0 {
            bytes.resize(((overflow + 1) * page_size) as usize, 0);
            self.database.read((id + 1) * page_size, &mut bytes[page_size as usize..])?;
        }
        Page::new(id, bytes).map_err(|reason| self.corruption(id, reason))
    }

    fn corruption(&self, page: u64, reason: Corruption) -> Error {
        Error::Corrupt { bucket: self.bucket_name.clone(), page, reason }
    }
}
