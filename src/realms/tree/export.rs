//! Exports the tree as a snapshot from which a ZooKeeper server can start. `import::snapshot` describes the format.

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;

use super::import::snapshot::{MAGIC, VERSION};
use super::import::{Adler32, owner_of};
use super::jute::Write;
use super::node::Node;
use super::session::ids;
use super::store::table;
use super::{Tree, paths};

/// The buffer is flushed at about this size.
const PIECE: usize = 1 << 20;

/// A buffered writer with a running checksum.
struct Sealed<'a, W> {
    out: &'a mut W,
    sum: Adler32,
    piece: Vec<u8>,
}

impl<W: io::Write> Sealed<'_, W> {
    fn send(&mut self) -> io::Result<()> {
        self.sum.update(&self.piece);
        self.out.write_all(&self.piece)?;
        self.piece.clear();
        Ok(())
    }
}

impl Tree {
    /// Writes the snapshot. It includes sessions and their ephemeral znodes, so that clients can resume them on ZooKeeper.
    /// ZooKeeper rejects the passwords of sessions with `has_secret`, so those expire there.
    pub fn export(&self, out: &mut impl io::Write) -> io::Result<()> {
        let nodes = || self.store.tables[table::NODES].ascend(Bound::Unbounded);
        let mut file = Sealed { out, sum: Adler32::default(), piece: Vec::new() };
        file.piece.put_i32(MAGIC);
        file.piece.put_i32(VERSION);
        file.piece.put_i64(-1); // The database id, which is unused.
        file.piece.put_i32(self.sessions.len() as i32);
        for id in ids(&self.store.tables[table::SESSIONS]) {
            file.piece.put_i64(id as i64);
            file.piece.put_i32(self.sessions.find(id).map_or(0, |session| session.timeout_ms as i32));
        }
        let lists: BTreeSet<u32> = nodes().map(|(_, record)| Node::new(record).acl()).collect();
        file.piece.put_i32(lists.len() as i32);
        for &number in &lists {
            file.piece.put_i64(number.into());
            file.piece.extend_from_slice(self.store.acl_list(number));
        }
        // In table order, parents precede their children, as ZooKeeper requires.
        let (mut flat, mut path) = (Vec::new(), Vec::new());
        for (key, record) in nodes() {
            key.copy_to(&mut flat);
            paths::path_of(&flat, &mut path);
            file.put_node(&path, Node::new(record));
            if file.piece.len() >= PIECE {
                file.send()?;
            }
        }
        file.piece.put_bytes(b"/");
        file.send()?;
        let sum = file.sum.sum();
        file.piece.put_i64(sum);
        file.piece.put_bytes(b"/");
        file.send()
    }
}

impl<W> Sealed<'_, W> {
    fn put_node(&mut self, path: &[u8], node: Node<'_>) {
        let (head, piece) = (node.head(), &mut self.piece);
        piece.put_bytes(if paths::is_root(path) { b"" } else { path });
        // The target ensemble has its own members.
        piece.put_nullable(if path == b"/zookeeper/config" { Some(b"") } else { node.data() });
        piece.put_i64(head.acl.into());
        for number in [head.czxid, head.mzxid, head.ctime, head.mtime] {
            piece.put_i64(number as i64);
        }
        for number in [head.version, head.created as i32, head.aversion] {
            piece.put_i32(number);
        }
        piece.put_i64(owner_of(head.kind));
        piece.put_i64(head.pzxid as i64);
    }
}
