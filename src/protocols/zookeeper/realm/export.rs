//! Exports the tree as a snapshot from which a ZooKeeper server can start. `import::snapshot`
//! describes the format.

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;

use quorate_api::Meter;
use quorate_tables::access::{Cursor, Fallible};

use super::import::snapshot::{MAGIC, VERSION};
use super::import::{Adler32, ephemeral_owner};
use super::jute::Write;
use super::node::{Node, NodeMeta};
use super::store::table;
use super::{Tree, paths};

/// The export buffer is written out once it holds at least this many bytes.
const FLUSH_BYTES: usize = 1 << 20;

/// A buffered writer with a running checksum.
struct ChecksumWriter<'a, W> {
    out: &'a mut W,
    checksum: Adler32,
    buf: Vec<u8>,
}

impl<W: io::Write> ChecksumWriter<'_, W> {
    fn flush(&mut self) -> io::Result<()> {
        self.checksum.update(&self.buf);
        self.out.write_all(&self.buf)?;
        self.buf.clear();
        Ok(())
    }

    fn put_node(&mut self, path: &[u8], meta: &NodeMeta, data: Option<&[u8]>) {
        let buf = &mut self.buf;
        buf.put_bytes(if paths::is_root(path) { b"" } else { path });
        // Export an empty configuration, because the target ensemble has different members.
        buf.put_nullable(if path == b"/zookeeper/config" { Some(b"") } else { data });
        buf.put_i64(meta.acl.into());
        for number in [meta.czxid, meta.mzxid, meta.ctime, meta.mtime] {
            buf.put_i64(number as i64);
        }
        for number in [meta.version, meta.children_created as i32, meta.aversion] {
            buf.put_i32(number);
        }
        buf.put_i64(ephemeral_owner(meta.kind));
        buf.put_i64(meta.pzxid as i64);
    }
}

impl Tree {
    /// Writes the tree in the format of a ZooKeeper snapshot. The snapshot includes sessions and
    /// their ephemeral znodes, so that clients can resume them on ZooKeeper. Sessions with
    /// `Session::has_secret` cannot be resumed, because ZooKeeper rejects their passwords.
    pub fn export(&self, out: &mut impl io::Write, meter: &Meter) -> io::Result<()> {
        let access = Fallible::wait(meter);
        let nodes = || self.store.tables[table::NODES].ascend(Bound::Unbounded, access);
        let mut file = ChecksumWriter { out, checksum: Adler32::default(), buf: Vec::new() };
        file.buf.put_i32(MAGIC);
        file.buf.put_i32(VERSION);
        file.buf.put_i64(-1); // The database id, which is unused.
        file.buf.put_i32(self.sessions.len() as i32);
        for (id, session) in self.sessions.starting_at(0) {
            file.buf.put_i64(id as i64);
            file.buf.put_i32(session.timeout_ms as i32);
        }

        let mut acl_ids = BTreeSet::new();
        let mut records = nodes().map_err(io::Error::other)?;
        while let Some((_, record)) = records.try_next().map_err(io::Error::other)? {
            acl_ids.insert(Node::new(record).acl());
        }
        file.buf.put_i32(acl_ids.len() as i32);
        for &acl_id in &acl_ids {
            file.buf.put_i64(acl_id.into());
            file.buf.extend_from_slice(self.store.acl(acl_id, meter));
        }

        // In table order, parents precede their children, as ZooKeeper requires.
        let mut key_buf = Vec::new();
        let mut path = Vec::new();
        let mut records = nodes().map_err(io::Error::other)?;
        while let Some((key, record)) = records.try_next().map_err(io::Error::other)? {
            key.copy_to(&mut key_buf);
            paths::key_to_path(&key_buf, &mut path);
            let node = Node::new(record);
            let data = self.store.load_data(&path, node, access).map_err(io::Error::other)?;
            file.put_node(&path, &node.meta(), data);
            if file.buf.len() >= FLUSH_BYTES {
                file.flush()?;
            }
        }
        file.buf.put_bytes(b"/");
        file.flush()?;
        let checksum = file.checksum.value();
        file.buf.put_i64(checksum);
        file.buf.put_bytes(b"/");
        file.flush()
    }
}
