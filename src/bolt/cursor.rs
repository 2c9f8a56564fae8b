//! Iterates over a bucket's keys, in order.

use super::format::{BUCKET, Header, take_u64};
use super::marks::Marks;
use super::page::{Element, Page};
use super::{Database, Error, Source};

/// An entry of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// The value is a bucket: see `Cursor::enter`.
    pub is_bucket: bool,
}

/// Holds one page for each level of the bucket's tree, and a bit for each page of the file.
pub struct Cursor<'a, S> {
    database: &'a mut Database<S>,
    /// The bucket's name, for errors.
    bucket: String,
    seen: Marks,
    is_inline: bool,
    /// The pages from the bucket's root to the current leaf.
    path: Vec<Page>,
    /// The entry that was returned last, on the last page of `path`.
    current: Element,
    /// The last key that was read. No lower one may follow, nor the same one if it was in a leaf.
    last: Vec<u8>,
    is_last_taken: bool,
}

impl<'a, S: Source> Cursor<'a, S> {
    /// Opens the bucket with this value: it has the number of the root page or, if that is 0, the page itself. `page`:
    /// the page that contains the value.
    pub(super) fn new(
        database: &'a mut Database<S>,
        bucket: &[u8],
        value: &[u8],
        page: u64,
        seen: Marks,
    ) -> Result<Cursor<'a, S>, Error> {
        let mut cursor = Cursor {
            database,
            bucket: bucket.escape_ascii().to_string(),
            seen,
            is_inline: false,
            path: Vec::new(),
            current: Element::default(),
            last: Vec::new(),
            is_last_taken: false,
        };
        let first = match (take_u64(&mut &*value), value.get(BUCKET..)) {
            (Some(0), Some(inline)) => {
                cursor.is_inline = true;
                Page::new(page, inline.to_vec()).map_err(|what| cursor.damaged(page, what))?
            }
            (Some(root), Some(_)) => cursor.load(page, root)?,
            _ => return Err(cursor.damaged(page, "its value is too short for a bucket")),
        };
        if !first.is_leaf && first.is_empty() {
            return Err(cursor.damaged(first.id, "it is a branch without elements"));
        }
        cursor.path.push(first);
        Ok(cursor)
    }

    /// Returns the next key, or `None` after the last one.
    #[allow(clippy::should_implement_trait)] // The returned entry borrows from the cursor.
    pub fn next(&mut self) -> Result<Option<Entry<'_>>, Error> {
        if !self.step()? {
            return Ok(None);
        }
        let Element { key, value, is_bucket, .. } = self.current.clone();
        let page = self.path.last().map_or(&[][..], |page| &page.bytes);
        Ok(Some(Entry { key: &page[key], value: &page[value], is_bucket }))
    }

    /// Returns the next key and its value, decoded as a record.
    pub fn record<'b, T>(
        &'b mut self,
        decode: impl FnOnce(&'b [u8], &'b [u8]) -> Result<T, String>,
    ) -> Result<Option<T>, Error> {
        if !self.step()? {
            return Ok(None);
        }
        let Some(page) = self.path.last() else { return Ok(None) };
        let Element { key, value, is_bucket, .. } = self.current.clone();
        let (key, value) = (&page.bytes[key], &page.bytes[value]);
        let found = if is_bucket { Err("it holds a bucket".to_owned()) } else { decode(key, value) };
        match found {
            Ok(record) => Ok(Some(record)),
            Err(what) => Err(self.damaged(page.id, format!("key {}: {what}", key.escape_ascii()))),
        }
    }

    /// Continues with the bucket that `next` has just returned, instead of the rest of this one.
    pub fn enter(self) -> Result<Cursor<'a, S>, Error> {
        let Element { key, value, is_bucket, .. } = self.current.clone();
        match self.path.last() {
            Some(page) if is_bucket => {
                Cursor::new(self.database, &page.bytes[key], &page.bytes[value], page.id, self.seen)
            }
            _ => Err(self.damaged(self.page(), format!("key {} holds no bucket", self.last.escape_ascii()))),
        }
    }

    /// The pages that were seen, for a walk over other buckets of the same file.
    pub(super) fn into_seen(self) -> Marks {
        self.seen
    }

    /// The page of the entry that was returned last.
    pub(super) fn page(&self) -> u64 {
        self.path.last().map_or(0, |page| page.id)
    }

    fn step(&mut self) -> Result<bool, Error> {
        while let Some(page) = self.path.last_mut() {
            let id = page.id;
            let element = match page.step() {
                Ok(Some(element)) => element,
                Ok(None) => {
                    self.path.pop();
                    continue;
                }
                Err(what) => return Err(self.damaged(id, what)),
            };
            if self.is_inline && (element.is_bucket || !page.is_leaf) {
                return Err(self.damaged(id, "an inline bucket holds something other than values"));
            }
            // The keys of a branch's child lie between the child's own key and the next one.
            let key = &page.bytes[element.key.clone()];
            if key < &self.last[..] || self.is_last_taken && key == self.last {
                let what = format!("key {} is out of order", key.escape_ascii());
                return Err(self.damaged(id, what));
            }
            self.last.clear();
            self.last.extend_from_slice(key);
            self.is_last_taken = page.is_leaf;
            if page.is_leaf {
                self.current = element;
                return Ok(true);
            }
            let child = self.load(id, element.child)?;
            if child.is_empty() {
                return Err(self.damaged(child.id, "it has no elements"));
            }
            self.path.push(child);
        }
        Ok(false)
    }

    /// Reads the page `id`, which the page `from` refers to.
    fn load(&mut self, from: u64, id: u64) -> Result<Page, Error> {
        let meta = self.database.meta();
        let (pages, size) = (meta.pages, u64::from(meta.page_size));
        if id < 2 || id >= pages {
            return Err(self.damaged(from, format!("it refers to page {id} of {pages}")));
        }
        let mut bytes = vec![0; size as usize];
        self.database.read(id * size, &mut bytes)?;
        let Some(header) = Header::decode(&bytes).filter(|header| header.id == id) else {
            return Err(self.damaged(id, "its header has the wrong page number"));
        };
        let overflow = u64::from(header.overflow);
        if overflow >= pages - id {
            return Err(
                self.damaged(id, format!("its {overflow} overflow pages extend beyond the last page"))
            );
        }
        if let Some(twice) = (id..=id + overflow).find(|page| !self.seen.mark(*page)) {
            return Err(self.damaged(from, format!("it refers to page {twice}, which is in use elsewhere")));
        }
        if overflow > 0 {
            bytes.resize(((overflow + 1) * size) as usize, 0);
            self.database.read((id + 1) * size, &mut bytes[size as usize..])?;
        }
        Page::new(id, bytes).map_err(|what| self.damaged(id, what))
    }

    fn damaged(&self, page: u64, what: impl Into<String>) -> Error {
        Error::Damaged { bucket: self.bucket.clone(), page, what: what.into() }
    }
}
