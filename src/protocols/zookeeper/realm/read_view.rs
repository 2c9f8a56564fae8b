//! A copy-on-write view of the tree for reads that take more than one turn. Any thread can read the
//! view while writes continue. A view is cheap to create, but later writes must copy the pages that
//! they touch.

use std::fmt;
use std::ops::{Bound, ControlFlow};

use quorate_api::{Exhausted, Meter, Progress, QueryCursor};
use quorate_base::meter::REQUEST_LIMIT;
use quorate_tables::access::{Cursor, Fallible, ReadError};

use super::node::Node;
use super::ops::{code, op};
use super::read::internal_op;
use super::session::Session;
use super::store::{Slice, table};
use super::{Tree, paths};

pub struct ReadView {
    tree: Tree,
    /// The work after which a turn ends.
    slice: usize,
}

/// How far a query on a `ReadView` has come.
#[derive(Debug, Default)]
pub struct ReadProgress {
    resume: Option<QueryCursor>,
    work: usize,
}

impl ReadProgress {
    /// The work of all turns so far. Each of them has had its own meter.
    pub fn work(&self) -> usize {
        self.work
    }
}

impl fmt::Debug for ReadView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a read view at zxid {}", self.tree.zxid)
    }
}

/// Whether a query may read many znodes, and needs none of the derived indexes.
pub(super) fn is_listing(opcode: i32) -> bool {
    matches!(
        opcode,
        op::GET_CHILDREN
            | op::GET_CHILDREN2
            | op::GET_ALL_CHILDREN_NUMBER
            | op::MULTI_READ
            | op::FILTERED_LIST
            | op::LIST_WITH_DATA
            | op::LIST_RECURSIVE
            | internal_op::KEEPER_MULTI_READ
    )
}

impl Tree {
    /// A copy of the tables and the settings, without the derived indexes.
    pub(super) fn view(&self) -> Tree {
        Tree { settings: self.settings, ..Tree::from_store(self.store.view(), self.zxid) }
    }

    /// Returns a view on which to run this query, or `None` if the operation cannot run on a view.
    pub(super) fn view_for_query(&self, query: &[u8], slice: usize) -> Option<ReadView> {
        let opcode = Tree::query_opcode(query)?;
        (is_listing(opcode) || opcode == internal_op::PRECHECK)
            .then(|| ReadView { tree: self.view(), slice })
    }

    /// Returns a view for the dashboard, which reads znodes without checking ACLs.
    pub fn admin_view(&self) -> ReadView {
        ReadView { tree: self.view(), slice: 0 }
    }
}

/// Reads for the dashboard. They block while a leaf is being repaired.
impl ReadView {
    pub fn node(&self, path: &[u8], meter: &Meter) -> Result<Option<Node<'_>>, ReadError> {
        self.tree.store.node(path, Fallible::wait(meter))
    }

    /// The data of a result of `node`, or `None` if it is null.
    pub fn data<'a>(
        &'a self,
        path: &[u8],
        node: Node<'a>,
        meter: &Meter,
    ) -> Result<Option<&'a [u8]>, ReadError> {
        self.tree.store.load_data(path, node, Fallible::wait(meter))
    }

    pub fn acl(&self, node: Node<'_>, meter: &Meter) -> &[u8] {
        self.tree.store.acl(node.acl(), meter)
    }

    /// Calls `visit` for the children of a znode whose names sort after `after`, in order.
    pub fn children(
        &self,
        path: &[u8],
        after: &[u8],
        meter: &Meter,
        mut visit: impl FnMut(&[u8], Node<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        let prefix = paths::children_prefix(path);
        let mut last_key = [&prefix, after].concat();
        let access = Fallible::wait(meter);

        loop {
            // A temporary view frees the leaves that it reads from the disk.
            let store = self.tree.store.view();
            let is_done = store.scan_prefix(
                &prefix,
                &mut last_key,
                Slice::of(meter),
                access,
                |key, node| visit(&key.to_vec()[prefix.len()..], node),
            )?;
            if is_done {
                return Ok(());
            }
        }
    }

    pub fn session(&self, id: u64, meter: &Meter) -> Option<Session> {
        Session::decode(self.tree.store.tables[table::SESSIONS].get(&id.to_be_bytes(), meter)?)
    }

    pub fn session_count(&self) -> u64 {
        self.tree.store.tables[table::SESSIONS].len()
    }

    /// The lowest session ids, in order.
    pub fn session_ids(&self, count_max: usize, meter: &Meter) -> Result<Vec<u64>, ReadError> {
        let sessions = &self.tree.store.tables[table::SESSIONS];
        let mut records = sessions.ascend(Bound::Unbounded, Fallible::wait(meter))?;

        let mut ids = Vec::new();
        while ids.len() < count_max
            && let Some((key, _)) = records.try_next()?
        {
            ids.push(u64::from_be_bytes(key.to_vec().try_into().expect("ids have eight bytes")));
        }
        Ok(ids)
    }
}

/// Reads for the door.
impl ReadView {
    pub fn zxid(&self) -> u64 {
        self.tree.zxid
    }

    /// Executes one turn of a query; see `Realm::query`. `out` holds only this query's response.
    /// The query fails once its turns exceed the limit of a request.
    pub fn read_step(
        &self,
        query: &[u8],
        progress: &mut ReadProgress,
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> Progress {
        // A temporary view frees the leaves that this turn reads from the disk.
        let temporary_tree = self.tree.store.has_evicted_leaves().then(|| self.tree.view());
        let tree = temporary_tree.as_ref().unwrap_or(&self.tree);

        let work_before = meter.work();
        let slice = Slice::with_length(meter, self.slice);
        let result =
            tree.execute_query(query, &mut progress.resume, slice, Fallible::retry(meter), out);
        progress.work += meter.work() - work_before;

        let error = match result {
            Ok(Progress::Pending) if progress.work > REQUEST_LIMIT => Exhausted::Work.into(),
            Ok(progress) => return progress,
            Err(error) => error,
        };

        *progress = ReadProgress::default();
        *out = Vec::new();
        match error {
            ReadError::Repairing => return Progress::Pending,
            ReadError::Lost(_) => tree.write_response_header(code::DATA_INCONSISTENCY, out),
            ReadError::Exhausted(_) => tree.write_response_header(code::SYSTEM_ERROR, out),
        }
        Progress::Done
    }
}
