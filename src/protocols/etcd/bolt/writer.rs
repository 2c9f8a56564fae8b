//! Writes a database file sequentially. The meta pages at the start refer to the root at the end,
//! so the caller makes two passes over the keys. The first pass gives the keys and value lengths to
//! a `LayoutPlanner`, and the second gives the data to a `Writer`.
//!
//! ```text
//! pages 0 and 1    meta
//! page 2           an empty freelist
//! then             each bucket's pages; the root bucket; the SHA-256 of all preceding bytes
//! ```

use super::format::{
    CHECKSUM_BYTES, FREELIST_PAGE, HEADER_BYTES, Header, IS_BUCKET, LEAF_PAGE, META_BYTES,
    META_PAGE, Meta,
};
use super::tree::{PAGE_BYTES, PageWriter, TreeBuilder};

/// The id of the freelist page, which follows the two meta pages.
const FREELIST_ID: u64 = 2;

/// The result of the planning pass, which a `Writer` needs for the meta pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    page_count: u64,
}

impl Layout {
    /// The size of the whole file in bytes, including the checksum.
    pub fn length(&self) -> u64 {
        self.page_count * PAGE_BYTES as u64 + CHECKSUM_BYTES as u64
    }
}

/// Computes the layout of a file from its keys and value lengths, without writing anything.
pub struct LayoutPlanner(BucketWriter);

impl Default for LayoutPlanner {
    fn default() -> LayoutPlanner {
        LayoutPlanner(BucketWriter::new(PageWriter::default(), Layout { root: 0, page_count: 0 }))
    }
}

impl LayoutPlanner {
    /// Begins a bucket. Subsequent keys belong to it.
    pub fn begin_bucket(&mut self, name: &str) {
        self.0.begin_bucket(name);
    }

    /// Adds a key to the current bucket. Keys must be in ascending order.
    pub fn put(&mut self, key: &[u8], value_len: usize) {
        self.0.tree.put(0, key, &[], value_len, &mut self.0.pages);
    }

    pub fn finish(mut self) -> Layout {
        self.0.finish()
    }
}

/// The written data did not match the planned layout, so the file is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the state changed while its snapshot was written: {planned_layout:?} was planned, \
     {written_layout:?} was written"
)]
pub struct LayoutMismatch {
    planned_layout: Layout,
    written_layout: Layout,
}

/// Writes a file incrementally. Finished pages accumulate in [`Writer::output`].
pub struct Writer {
    layout: Layout,
    buckets: BucketWriter,
}

impl Writer {
    pub fn new(layout: Layout) -> Writer {
        Writer { layout, buckets: BucketWriter::new(PageWriter::with_output(), layout) }
    }

    /// The finished pages. The caller may drain them at any time.
    pub fn output(&mut self) -> &mut Vec<u8> {
        &mut self.buckets.pages.out
    }

    /// Begins a bucket. The caller must add the same buckets and keys as in the planning pass, in
    /// the same order.
    pub fn begin_bucket(&mut self, name: &str) {
        self.buckets.begin_bucket(name);
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.buckets.tree.put(0, key, value, value.len(), &mut self.buckets.pages);
    }

    /// Returns the remaining bytes of the file. After an error, the caller must discard all output.
    pub fn finish(mut self) -> Result<Vec<u8>, LayoutMismatch> {
        let planned_layout = self.layout;
        let written_layout = self.buckets.finish();
        if planned_layout != written_layout {
            return Err(LayoutMismatch { planned_layout, written_layout });
        }
        Ok(self.buckets.pages.finish())
    }
}

/// Writes buckets one after another. `LayoutPlanner` and `Writer` both use it, so that they produce
/// the same layout.
struct BucketWriter {
    pages: PageWriter,
    /// The entries of the root bucket: the name and value of each finished bucket.
    finished_buckets: Vec<(String, Vec<u8>)>,
    current_name: Option<String>,
    tree: TreeBuilder,
}

impl BucketWriter {
    /// Begins a file with the two meta pages and the empty freelist.
    fn new(mut pages: PageWriter, Layout { root, page_count }: Layout) -> BucketWriter {
        for txid in [2, 1] {
            let meta = Meta {
                page_size: PAGE_BYTES as u32,
                root,
                freelist: FREELIST_ID,
                page_count,
                txid,
            };
            pages.add_page(META_PAGE, 0, HEADER_BYTES + META_BYTES, |out| meta.write(out));
        }
        pages.add_page(FREELIST_PAGE, 0, HEADER_BYTES, |_| {});
        BucketWriter {
            pages,
            finished_buckets: Vec::new(),
            current_name: None,
            tree: TreeBuilder::default(),
        }
    }

    fn begin_bucket(&mut self, name: &str) {
        self.finish_bucket();
        self.current_name = Some(name.to_owned());
    }

    fn finish_bucket(&mut self) {
        let tree = std::mem::take(&mut self.tree);
        let root = tree.finish(&mut self.pages);
        let Some(name) = self.current_name.take() else {
            return assert!(root.is_none(), "keys were added before the first bucket");
        };
        let mut value = root.unwrap_or(0).to_le_bytes().to_vec();
        value.extend_from_slice(&[0; 8]);
        if root.is_none() {
            // An empty bucket stores its page inline, in its value.
            Header { id: 0, kind: LEAF_PAGE, count: 0, overflow: 0 }.write(&mut value);
        }
        self.finished_buckets.push((name, value));
    }

    fn finish(&mut self) -> Layout {
        self.finish_bucket();
        self.finished_buckets.sort_unstable();
        let mut root = TreeBuilder::default();
        for (name, value) in &self.finished_buckets {
            root.put(IS_BUCKET, name.as_bytes(), value, value.len(), &mut self.pages);
        }
        let root = root.finish(&mut self.pages).expect("a database has buckets");
        Layout { root, page_count: self.pages.next_id }
    }
}
