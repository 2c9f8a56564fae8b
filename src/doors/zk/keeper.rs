//! What ClickHouse needs from the door besides Keeper's operations: the feature flags, and watches in a `multiRead`.

use quorate_base::ConnId;
use quorate_realms::tree::jute::{self, Reader, Stat, Write};
use quorate_realms::tree::ops::{Part, Parts, Watched, code, op};

use super::Zk;
use super::watches::{Kind, mode};

/// ClickHouse reads this znode after its handshake. It is not in the tree.
const FLAGS_PATH: &[u8] = b"/keeper/feature_flags";

/// One bit for each feature, from the highest bit of the first byte on: filtered lists, multi reads, `checkNotExists`,
/// `createIfNotExists`, `removeRecursive`, watches in a multi, `checkStat`, persistent watches (off), `create2`, `tryRemove`, lists
/// with data, and recursive lists. The zeros are for flags of newer clients, which may read one byte beyond the end.
const FLAGS: [u8; 8] = [0b1111_1110, 0b1111_0000, 0, 0, 0, 0, 0, 0];

const WATCHES_MAX: usize = 1000;

/// The body of the response, if the request reads the feature flags.
pub fn flags(code: i32, record: &[u8]) -> Option<Vec<u8>> {
    if code != op::GET_DATA || Reader::new(record).bytes() != Ok(Some(FLAGS_PATH)) {
        return None;
    }
    let mut body = Vec::new();
    body.put_bytes(&FLAGS);
    Stat { data_length: FLAGS.len() as i32, ..Stat::default() }.write(&mut body);
    Some(body)
}

fn watch_of<'a>(part: &Part<'a>) -> Option<(Kind, &'a [u8])> {
    let (table, Watched { path, watch }) = match *part {
        Part::GetData(read) | Part::Exists(read) => (Kind::Data, read),
        Part::GetChildren(read) => (Kind::Child, read),
        Part::List(listing) => (Kind::Child, listing.of),
        Part::Change(_) => return None,
    };
    Some((table, path.filter(|_| watch)?))
}

fn watches_in(record: &[u8]) -> impl Iterator<Item = (Kind, &[u8])> {
    Parts::new(record).flatten().filter_map(|part| watch_of(&part))
}

pub fn has_watches(record: &[u8]) -> bool {
    watches_in(record).next().is_some()
}

pub fn has_many_watches(record: &[u8]) -> bool {
    watches_in(record).nth(WATCHES_MAX).is_some()
}

/// Steps over the result of one part, in Keeper's format. Returns its error code.
fn take_result(part: &Part<'_>, results: &mut Reader<'_>) -> jute::Result<i32> {
    let (_, _, err) = (results.i32()?, results.bool()?, results.i32()?);
    match part {
        _ if err != code::OK => {}
        Part::GetData(_) => results.bytes().and_then(|_| Stat::read(results)).map(drop)?,
        Part::Exists(_) => Stat::read(results).map(drop)?,
        Part::GetChildren(_) => results.string_vector().map(drop)?,
        Part::List(listing) => listing.skip_answer(results)?,
        Part::Change(_) => {}
    }
    Ok(err)
}

impl Zk {
    /// Sets the watches that a read asks for. `note` is the path, or the whole record of a `multiRead`. A long read has no `reply`
    /// yet, so all its watches are set.
    pub(super) fn watch(&mut self, conn: ConnId, code: i32, note: &[u8], reply: Option<&[u8]>) {
        let is_set = |code, err| err == code::OK || code == op::EXISTS && err == code::NO_NODE;
        let mut results = reply.map(|reply| Reader::new(reply.get(8..).unwrap_or_default()));
        let err = results.as_mut().map_or(Ok(code::OK), Reader::i32);
        if !err.is_ok_and(|err| is_set(code, err)) {
            return;
        }
        match code {
            op::EXISTS | op::GET_DATA => self.watches.add(Kind::Data, note, conn, mode::ONCE),
            op::MULTI_READ => {
                for part in Parts::new(note).flatten() {
                    let err = results.as_mut().map_or(Ok(code::OK), |results| take_result(&part, results));
                    if let Some((table, path)) =
                        watch_of(&part).filter(|_| err.is_ok_and(|err| is_set(part.code(), err)))
                    {
                        self.watches.add(table, path, conn, mode::ONCE);
                    }
                }
            }
            _ => self.watches.add(Kind::Child, note, conn, mode::ONCE),
        }
        self.count_watches();
    }
}
