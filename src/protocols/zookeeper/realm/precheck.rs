//! Decides whether a client's write has to be logged. The precheck evaluates the write on the
//! current state, and stops at the first change that the client has permission to make. Only a
//! write with such a change is logged. Any other write fails or changes nothing, so the precheck
//! returns the reply that applying it would give.

use quorate_api::{QueryCursor, Rate};

use super::acl::{self, perm};
use super::failure::{Failure, split_failure};
use super::jute::{DecodeError, Reader};
use super::ops::{Change, MultiOp, MultiOps, code, op};
use super::read::{HEADER_BYTES, ReadContext};
use super::store::table;
use super::{Tree, keeper, multi, paths};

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
    pub(super) fn precheck_write(
        &self,
        read: &ReadContext<'_>,
        record: &[u8],
        cursor: &mut QueryCursor,
        out: &mut Vec<u8>,
    ) -> Result<bool, Failure> {
        let (opcode, record) = decode_record(record)?;
        let (result, path) = match opcode {
            op::MULTI => return self.precheck_multi(read, record, cursor, out),
            op::RECONFIG => (Err(code::RECONFIG_DISABLED), None),
            _ => {
                let change = Change::read(opcode, &mut Reader::new(record))?
                    .ok_or(DecodeError::BadMultiOp(opcode))?;
                (split_failure(self.check_change(read, &change))?, change.path())
            }
        };

        if result != Ok(true) {
            self.write_response_header(result.err().unwrap_or(code::OK), out);
        }
        if result == Err(code::NO_AUTH) {
            acl::append_denied_path(path.unwrap_or_default(), out);
        }
        Ok(true)
    }

    /// Like `precheck_write`, for a multi. `cursor.count` is the number of checked parts.
    fn precheck_multi(
        &self,
        read: &ReadContext<'_>,
        record: &[u8],
        cursor: &mut QueryCursor,
        out: &mut Vec<u8>,
    ) -> Result<bool, Failure> {
        let start = cursor.response_offset + HEADER_BYTES;
        let mut parts = MultiOps::new(&record[cursor.next_part..]);
        if out.len() == start {
            self.write_response_header(code::OK, out);
        }

        while let Some(part) = parts.next() {
            let MultiOp::Change(change) = part? else {
                return Err(DecodeError::BadMultiOp(op::GET_DATA).into());
            };
            match split_failure(self.check_change(read, &change))? {
                Ok(false) => multi::write_header(multi::result_opcode(&change), code::OK, out),
                Ok(true) => {
                    out.truncate(start);
                    return Ok(true);
                }
                Err(err) => {
                    let failed_index = cursor.count as i32;
                    let remaining_parts = parts.count();
                    read.meter().charge_each(Rate::ITEM, remaining_parts);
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
            if self.store.should_yield(read.slice) {
                return Ok(false);
            }
        }
        multi::write_end(out);
        Ok(true)
    }

    /// Returns true if the client is permitted to change the tree with this operation, and false if
    /// the operation succeeds without changing anything. Reports the same errors as
    /// `Tree::apply_write`, in the same order.
    fn check_change(&self, read: &ReadContext<'_>, change: &Change<'_>) -> Result<bool, Failure> {
        let ReadContext { permissions, access, .. } = read;
        let access = *access;
        let check_permission = |path, perms| {
            permissions.check(&self.store, self.node_meta(path, access)?.acl, perms)?;
            Ok(true)
        };
        let validate_acl = |acl| permissions.normalize(acl, &mut Vec::new());

        let path = change.path().unwrap_or_default();
        read.meter().charge(Rate::RECORD.cost(1) + Rate::PARSE.cost(path.len()));
        match change {
            Change::Create(create) => {
                let (.., parent) = self.validate_create(read.session, create)?;
                validate_acl(create.acl)?;
                check_permission(parent, perm::CREATE)
            }
            Change::Delete(delete) => self.check_delete(permissions, delete, access).map(|_| true),
            Change::TryDelete(delete) => {
                match split_failure(self.check_delete(permissions, delete, access))? {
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
            Change::Check(check) => self.check(permissions, check, access).map(|_| false),
            Change::CheckAbsent(check) => {
                keeper::check_not_exists_result(split_failure(self.check(
                    permissions,
                    check,
                    access,
                ))?)?;
                Ok(false)
            }
            Change::CheckStat(check, stat) => {
                self.check_stat(permissions, check, stat, access).map(|_| false)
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
