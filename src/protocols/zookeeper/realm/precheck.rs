//! Decides whether a client's write has to be logged. The precheck evaluates the write on the
//! current state, and stops at the first change that the client has permission to make. Only a
//! write with such a change is logged. Any other write fails or changes nothing, so the precheck
//! returns the reply that applying it would give.

use quorate_api::{BYTES_PER_VISIT, QueryCursor};
use quorate_base::Nanos;
use quorate_tables::access::Fallible;

use super::acl::{self, AuthIds, perm};
use super::apply::RequestContext;
use super::failure::{Failure, split_failure};
use super::jute::{DecodeError, Reader, Write};
use super::ops::{Change, MultiOp, MultiOps, code, op};
use super::store::table;
use super::{Tree, keeper, multi, paths, work};

/// Encodes the record of the query `internal_op::PRECHECK`. `opcode` and `record` are the client's
/// write.
pub fn encode_record(opcode: i32, record: &[u8]) -> Vec<u8> {
    [&opcode.to_be_bytes(), record].concat()
}

pub(super) fn decode_record(record: &[u8]) -> Result<(i32, &[u8]), DecodeError> {
    let mut reader = Reader::new(record);
    Ok((reader.i32()?, reader.rest()))
}

/// Decodes the response to a precheck. Returns the write's reply, or `None` if the write has to be
/// logged.
pub fn decode_reply(response: &[u8]) -> Option<&[u8]> {
    match response.get(8..) {
        Some([0, 0, 0, 0]) => None,
        Some([0, 0, 0, 0, reply @ ..]) => Some(reply),
        _ => Some(response), // The query itself has failed.
    }
}

impl Tree {
    /// Whether any znode has an ACL other than the two built-in ACLs, which treat all clients
    /// alike.
    pub fn has_acls(&self) -> bool {
        !self.store.tables[table::ACLS].is_empty()
    }

    /// Prechecks a write and appends its reply to `out`. Appends nothing if the write has to be
    /// logged. Returns false if the precheck needs another turn.
    #[expect(clippy::too_many_arguments, reason = "the parts of a turn are borrowed separately")]
    pub(super) fn precheck(
        &self,
        session: u64,
        ids: AuthIds<'_>,
        record: &[u8],
        cursor: &mut QueryCursor,
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<bool, Failure> {
        let (opcode, record) = decode_record(record)?;
        let request = RequestContext {
            ids,
            session,
            level: 0,
            zxid: self.zxid,
            wall_ms: 0,
            ticks: Nanos(0),
            limits: Default::default(),
        };
        let (result, path) = match opcode {
            op::MULTI => return self.precheck_multi(&request, record, cursor, visits, out, access),
            op::RECONFIG => (Err(code::RECONFIG_DISABLED), None),
            _ => {
                let change = Change::read(opcode, &mut Reader::new(record))?
                    .ok_or(DecodeError::BadMultiOp(opcode))?;
                (split_failure(self.check_change(&request, &change, access))?, change.path())
            }
        };
        *visits = visits.saturating_sub(record.len() / BYTES_PER_VISIT);
        if result != Ok(true) {
            out.put_i64(self.zxid as i64);
            out.put_i32(result.err().unwrap_or(code::OK));
        }
        if result == Err(code::NO_AUTH) {
            acl::append_denied_path(path.unwrap_or_default(), out);
        }
        Ok(true)
    }

    /// Like `precheck`, for a multi. `cursor.bytes` accumulates the work done so far.
    fn precheck_multi(
        &self,
        request: &RequestContext<'_>,
        record: &[u8],
        cursor: &mut QueryCursor,
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<bool, Failure> {
        let start = cursor.response_offset + 12;
        let mut parts = MultiOps::new(&record[cursor.next_part..]);
        if out.len() == start {
            out.put_i64(self.zxid as i64);
            out.put_i32(code::OK);
        }
        while let Some(part) = parts.next() {
            let MultiOp::Change(change) = part? else {
                return Err(DecodeError::BadMultiOp(op::GET_DATA).into());
            };
            let work_before = self.store.work.read();
            let result = match cursor.bytes > work::MULTI_MAX {
                true => Err(code::BAD_ARGUMENTS),
                false => split_failure(self.check_change(request, &change, access))?,
            };
            match result {
                Ok(false) => multi::write_header(multi::result_opcode(&change), code::OK, out),
                Ok(true) => {
                    out.truncate(start);
                    return Ok(true);
                }
                Err(err) => {
                    let failed_index = cursor.count as i32;
                    let remaining_parts = parts.count();
                    *visits = visits.saturating_sub(remaining_parts / 8);
                    out.truncate(start + 8);
                    let part_count = failed_index + 1 + remaining_parts as i32;
                    multi::write_failed(
                        part_count,
                        failed_index,
                        err,
                        change.path().unwrap_or_default(),
                        out,
                    );
                    return Ok(true);
                }
            }
            cursor.count += 1;
            cursor.next_part = record.len() - parts.rest().len();
            cursor.bytes += self.store.work.since(work_before);
            *visits = visits.saturating_sub(1 + self.store.work.visits_since(work_before));
            if *visits == 0 || self.store.tables[table::NODES].should_pause() {
                *visits = 0;
                return Ok(false);
            }
        }
        multi::write_end(out);
        Ok(true)
    }

    /// Returns true if the client is permitted to change the tree with this operation, and false if
    /// the operation succeeds without changing anything. Reports the same errors as
    /// `Tree::apply_write`, in the same order.
    fn check_change(
        &self,
        request: &RequestContext<'_>,
        change: &Change<'_>,
        access: Fallible,
    ) -> Result<bool, Failure> {
        let check_permission = |path, perms| {
            self.check_acl(self.node_meta(path, access)?.acl, perms, request.ids)?;
            Ok(true)
        };
        let validate_acl = |acl| acl::normalize(acl, request.ids, &mut Vec::new());
        let path = change.path().unwrap_or_default();
        match change {
            Change::Create(create) => {
                let (.., parent) = self.validate_create(request, create)?;
                validate_acl(create.acl)?;
                check_permission(parent, perm::CREATE)
            }
            Change::Delete(delete) => self.check_delete(request, delete, access).map(|_| true),
            Change::TryDelete(delete) => {
                match split_failure(self.check_delete(request, delete, access))? {
                    Ok(_) => Ok(true),
                    failure => Ok(keeper::try_remove_result(failure).map(|()| false)?),
                }
            }
            _ if !paths::is_valid(path) => Err(code::BAD_ARGUMENTS.into()),
            Change::SetData(_) => check_permission(path, perm::WRITE),
            Change::SetAcl(set) => {
                validate_acl(set.acl)?;
                check_permission(path, perm::ADMIN)
            }
            Change::Check(check) => self.check(request, check, access).map(|_| false),
            Change::CheckAbsent(check) => {
                keeper::check_not_exists_result(split_failure(
                    self.check(request, check, access),
                )?)?;
                Ok(false)
            }
            Change::CheckStat(check, stat) => {
                self.check_stat(request, check, stat, access).map(|_| false)
            }
            Change::DeleteTree(..) if paths::is_builtin(path) => Err(code::BAD_ARGUMENTS.into()),
            Change::DeleteTree(..) => {
                let parent_result = check_permission(paths::split(path).0, perm::DELETE);
                match parent_result.and_then(|_| check_permission(path, perm::DELETE)) {
                    Err(Failure::Code(code::NO_NODE)) => Ok(false),
                    result => result,
                }
            }
        }
    }
}
