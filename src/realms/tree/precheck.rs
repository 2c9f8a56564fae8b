//! Evaluates a client's write on the current state, until it passes the permission check for a change. Only such a write has to be
//! logged. Any other write fails or changes nothing, and the precheck returns the reply that apply would give.

use quorate_base::Nanos;

use super::acl::{self, Ids, perm};
use super::apply::Request;
use super::jute::{Malformed, Reader, Write};
use super::ops::{Change, Part, Parts, code, op};
use super::store::table;
use super::{Tree, keeper, multi, paths, work};
use crate::{BYTES_PER_VISIT, Resume};

/// The record of the query `own::PRECHECK`. `level` is the feature level in force.
pub fn record(level: u16, code: i32, record: &[u8]) -> Vec<u8> {
    [&i32::from(level).to_be_bytes(), &code.to_be_bytes(), record].concat()
}

pub(super) fn open_record(record: &[u8]) -> Result<(u16, i32, &[u8]), Malformed> {
    let mut reader = Reader::new(record);
    Ok((reader.i32()? as u16, reader.i32()?, reader.rest()))
}

/// The write's reply, or `None` if the write has to be logged.
pub fn reply(answer: &[u8]) -> Option<&[u8]> {
    match answer.get(8..) {
        Some([0, 0, 0, 0]) => None,
        Some([0, 0, 0, 0, reply @ ..]) => Some(reply),
        _ => Some(answer), // The query itself has failed.
    }
}

impl Tree {
    /// Whether a znode has an ACL other than the two built-in ones, which treat all clients alike.
    pub fn has_acls(&self) -> bool {
        !self.store.tables[table::ACLS].is_empty()
    }

    /// Returns false if it needs another turn.
    pub(super) fn precheck(
        &self,
        session: u64,
        ids: Ids<'_>,
        record: &[u8],
        place: &mut Resume,
        visits: &mut usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, Malformed> {
        let (level, code, record) = open_record(record)?;
        let request = Request { ids, session, level, zxid: self.zxid, wall_ms: 0, ticks: Nanos(0) };
        let (result, path) = match code {
            op::MULTI => return self.precheck_multi(&request, record, place, visits, out),
            op::RECONFIG => (Err(code::RECONFIG_DISABLED), None),
            _ => {
                let change = Change::read(code, &mut Reader::new(record))?.ok_or(Malformed::Multi(code))?;
                (self.may_change(&request, &change), change.path())
            }
        };
        *visits = visits.saturating_sub(record.len() / BYTES_PER_VISIT);
        if result != Ok(true) {
            out.put_i64(self.zxid as i64);
            out.put_i32(result.err().unwrap_or(code::OK));
        }
        if result == Err(code::NO_AUTH) {
            acl::note(path.unwrap_or_default(), out);
        }
        Ok(true)
    }

    /// `place.bytes` is the work so far.
    fn precheck_multi(
        &self,
        request: &Request<'_>,
        record: &[u8],
        place: &mut Resume,
        visits: &mut usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, Malformed> {
        let (start, mut parts) = (place.start + 12, Parts::new(&record[place.part..]));
        if out.len() == start {
            out.put_i64(self.zxid as i64);
            out.put_i32(code::OK);
        }
        while let Some(part) = parts.next() {
            let Part::Change(change) = part? else { return Err(Malformed::Multi(op::GET_DATA)) };
            let reading = self.store.work.read();
            let result = match place.bytes > work::MULTI_MAX {
                true => Err(code::BAD_ARGUMENTS),
                false => self.may_change(request, &change),
            };
            match result {
                Ok(false) => multi::header(multi::code_of(&change), code::OK, out),
                Ok(true) => {
                    out.truncate(start);
                    return Ok(true);
                }
                Err(err) => {
                    let (culprit, rest) = (place.count as i32, parts.count());
                    *visits = visits.saturating_sub(rest / 8);
                    out.truncate(start + 8);
                    multi::write_failed(
                        culprit + 1 + rest as i32,
                        culprit,
                        err,
                        change.path().unwrap_or_default(),
                        out,
                    );
                    return Ok(true);
                }
            }
            place.count += 1;
            place.part = record.len() - parts.rest().len();
            place.bytes += self.store.work.since(reading);
            *visits = visits.saturating_sub(1 + self.store.work.visits_since(reading));
            if *visits == 0 || self.store.tables[table::NODES].should_pause() {
                *visits = 0;
                return Ok(false);
            }
        }
        multi::end(out);
        Ok(true)
    }

    /// Returns true if the client has the permission for a change, and false if the operation succeeds without one. The errors
    /// and their order are those of `Tree::change`.
    fn may_change(&self, request: &Request<'_>, change: &Change<'_>) -> Result<bool, i32> {
        let allow = |path, perms| self.allow(self.head(path)?.acl, perms, request.ids).map(|()| true);
        let check_acl = |list| acl::fix_up(list, request.ids, request.level, &mut Vec::new());
        let path = change.path().unwrap_or_default();
        match change {
            Change::Create(create) => {
                let (.., parent) = self.validate_create(request, create)?;
                check_acl(create.acl).and_then(|()| allow(parent, perm::CREATE))
            }
            Change::Delete(delete) => self.may_delete(request, delete).map(|_| true),
            Change::TryDelete(delete) => match self.may_delete(request, delete) {
                Ok(_) => Ok(true),
                failed => keeper::tried(failed).map(|()| false),
            },
            _ if !paths::is_valid(path) => Err(code::BAD_ARGUMENTS),
            Change::SetData(_) => allow(path, perm::WRITE),
            Change::SetAcl(set) => check_acl(set.acl).and_then(|()| allow(path, perm::ADMIN)),
            Change::Check(check) => self.check(request, check).map(|_| false),
            Change::CheckAbsent(check) => keeper::absent(self.check(request, check)).map(|()| false),
            Change::CheckStat(check, stat) => self.check_stat(request, check, stat).map(|_| false),
            Change::DeleteTree(..) if paths::is_special(path) => Err(code::BAD_ARGUMENTS),
            Change::DeleteTree(..) => {
                match allow(paths::split(path).0, perm::DELETE).and_then(|_| allow(path, perm::DELETE)) {
                    Err(code::NO_NODE) => Ok(false),
                    result => result,
                }
            }
        }
    }
}
