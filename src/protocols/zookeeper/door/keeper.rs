//! The door's support for ClickHouse Keeper clients: feature flags, and watches in a `multiRead`.

use quorate_api::door::Cx;
use quorate_base::meter::TURN_LIMIT;

use super::Zk;
use super::watches::{UPDATE, WatchKind, mode};
use crate::realm::jute::{self, Reader, Stat, Write};
use crate::realm::ops::{MultiOp, MultiOps, WatchedPath, code, op};

/// ClickHouse reads this znode after its handshake. The znode is not stored in the tree.
const FLAGS_PATH: &[u8] = b"/keeper/feature_flags";

/// The feature flags that ClickHouse reads, one bit each, starting at the highest bit of the first
/// byte: filtered lists, multi reads, `checkNotExists`, `createIfNotExists`, `removeRecursive`,
/// watches in a multi, `checkStat`, persistent watches (off), `create2`, `tryRemove`, lists with
/// data, and recursive lists. The zero bytes are padding for newer clients, which know more flags
/// and may read one byte too far.
const FEATURE_FLAGS: [u8; 8] = [0b1111_1110, 0b1111_0000, 0, 0, 0, 0, 0, 0];

/// The maximum number of watches that one `multiRead` may set. They must all begin between the
/// same two events, so the door cannot yield while it sets them.
const WATCHES_MAX: usize = TURN_LIMIT / UPDATE.cost(1);

/// Returns the body of the response if the request reads the feature flags.
pub fn feature_flags_response(opcode: i32, record: &[u8]) -> Option<Vec<u8>> {
    if opcode != op::GET_DATA || Reader::new(record).bytes() != Ok(Some(FLAGS_PATH)) {
        return None;
    }
    let mut body = Vec::new();
    body.put_bytes(&FEATURE_FLAGS);
    Stat { data_length: FEATURE_FLAGS.len() as i32, ..Stat::default() }.write(&mut body);
    Some(body)
}

fn watch_of<'a>(part: &MultiOp<'a>) -> Option<(WatchKind, &'a [u8])> {
    let (kind, WatchedPath { path, watch }) = match *part {
        MultiOp::GetData(read) | MultiOp::Exists(read) => (WatchKind::Data, read),
        MultiOp::GetChildren(read) => (WatchKind::Child, read),
        MultiOp::List(listing) => (WatchKind::Child, listing.target),
        MultiOp::Change(_) => return None,
    };
    Some((kind, path.filter(|_| watch)?))
}

fn watches_in(record: &[u8]) -> impl Iterator<Item = (WatchKind, &[u8])> {
    MultiOps::new(record).flatten().filter_map(|part| watch_of(&part))
}

pub fn has_watches(record: &[u8]) -> bool {
    watches_in(record).next().is_some()
}

pub fn has_too_many_watches(record: &[u8]) -> bool {
    watches_in(record).nth(WATCHES_MAX).is_some()
}

/// Skips the result of one operation of a `multiRead`, in Keeper's format, and returns its error
/// code.
fn take_result(part: &MultiOp<'_>, results: &mut Reader<'_>) -> jute::Result<i32> {
    let _ = results.i32()?;
    let _ = results.bool()?;
    let err = results.i32()?;
    match part {
        _ if err != code::OK => {}
        MultiOp::GetData(_) => results.bytes().and_then(|_| Stat::read(results)).map(drop)?,
        MultiOp::Exists(_) => Stat::read(results).map(drop)?,
        MultiOp::GetChildren(_) => results.string_vector().map(drop)?,
        MultiOp::List(listing) => listing.skip_response(results)?,
        MultiOp::Change(_) => {}
    }
    Ok(err)
}

impl Zk {
    /// Sets the watches that a read requests. `target` is the path, or the whole record of a
    /// `multiRead`. The error codes in `reply` decide which watches are set. If `reply` is `None`,
    /// the read takes several turns and has no result yet, and all its watches are set.
    pub(super) fn set_read_watches(
        &mut self,
        cx: &Cx<'_>,
        opcode: i32,
        target: &[u8],
        reply: Option<&[u8]>,
    ) {
        let sets_watch =
            |opcode, err| err == code::OK || opcode == op::EXISTS && err == code::NO_NODE;
        let mut results = reply.map(|reply| Reader::new(reply.get(8..).unwrap_or_default()));
        let err = results.as_mut().map_or(Ok(code::OK), Reader::i32);
        if !err.is_ok_and(|err| sets_watch(opcode, err)) {
            return;
        }
        match opcode {
            op::EXISTS | op::GET_DATA => {
                self.watches.add(WatchKind::Data, target, cx.conn, mode::ONCE, cx.meter())
            }
            op::MULTI_READ => {
                for part in MultiOps::new(target).flatten() {
                    let err = results
                        .as_mut()
                        .map_or(Ok(code::OK), |results| take_result(&part, results));
                    let should_watch = err.is_ok_and(|err| sets_watch(part.opcode(), err));
                    if should_watch && let Some((kind, path)) = watch_of(&part) {
                        self.watches.add(kind, path, cx.conn, mode::ONCE, cx.meter());
                    }
                }
            }
            _ => self.watches.add(WatchKind::Child, target, cx.conn, mode::ONCE, cx.meter()),
        }
        self.update_watch_stats();
    }
}
