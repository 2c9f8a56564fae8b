//! Catalog writes: the operations that a request appends to the log, and their result.

use quorate_api::door::{Consistency, Cx, WriteHeader};
use quorate_frames::reply::{self, Status};
use quorate_tables::PAYLOAD_MAX;

use crate::door::error::{ApiError, server_error};
use crate::door::reply::Reply;
use crate::door::request::Request;
use crate::realm::fields::FieldReader;
use crate::realm::ops::{self, CONDITION_FAILED, Op, REJECTED, RESULTS_DROPPED};
use crate::realm::permissions::Caller;
use crate::realm::records::Id;
use crate::realm::restore::encode_stage_restore;
use crate::realm::{ACL_NOT_FOUND, Catalog, format_uuid};

// The values of the `token` argument of `Cx::write` that identify the outcomes of the door's own
// writes.
pub const TOKEN_RENEWALS: u64 = 1;
pub const TOKEN_REGISTRATION: u64 = 2;
pub const TOKEN_REFRESH: u64 = 3;
pub const TOKEN_PROBE_RESULTS: u64 = 4;
pub const TOKEN_LEAVE: u64 = 6;

/// The value of the `token` argument of `Cx::read` that identifies the results of the
/// `Maintainer`'s reads.
pub const TOKEN_MAINTAINER: u64 = 5;
/// The same for the reads after which it starts probes.
pub const TOKEN_DUE_PROBES: u64 = 7;

/// A list of operations that are applied atomically.
pub struct Ops {
    pub payload: Vec<u8>,
    /// An unused id, for a record that the request creates.
    pub new_id: Id,
    /// The payload stops growing once it exceeds this many bytes. `check_size` then rejects the
    /// whole request.
    limit: usize,
}

impl Ops {
    /// Creates an empty list of operations. `caller` identifies the ACL token that must authorize
    /// them. If it is `None`, the realm checks no permissions.
    pub fn new(new_id: Id, caller: Option<Caller>) -> Ops {
        let mut payload = vec![0];
        Caller::write(caller, &mut payload);
        Ops { payload, new_id, limit: PAYLOAD_MAX }
    }

    /// Creates an empty list of operations that has no command header, for restoring a snapshot. It
    /// can hold one full command and a record that is too large for the next.
    pub fn without_header() -> Ops {
        Ops { payload: Vec::new(), new_id: [0; 16], limit: 2 * PAYLOAD_MAX }
    }

    pub fn push(&mut self, op: &Op<'_>) {
        if self.payload.len() <= self.limit {
            op.write(&mut self.payload);
        }
    }

    /// Fails if the operations take more than `limit` bytes.
    pub fn check_size(&self, limit: usize) -> Result<(), ApiError> {
        if self.payload.len() <= limit {
            return Ok(());
        }
        let text = format!(
            "the request expands to more than {limit} bytes; shorten its names, or split it"
        );
        Err(ApiError::new(413, text))
    }

    pub fn iter(&self) -> impl Iterator<Item = Op<'_>> {
        let mut fields = FieldReader(&self.payload);
        let _ = ops::take_header(&mut fields);
        std::iter::from_fn(move || Op::take(&mut fields))
    }

    /// Selects transaction semantics: unmet conditions are errors, and the result includes the
    /// affected records.
    pub fn enable_txn_mode(&mut self) {
        self.payload[0] |= ops::FLAG_TXN;
    }
}

/// The outcome of a write handler: what the session must do with the operations.
pub enum WritePlan {
    /// Commit the operations, then build the response with this function.
    Commit(RespondFn),
    /// Send this response and commit nothing.
    Respond(Box<Reply>),
    /// Reset the timer with this id on the leader, then run the handler again. See the module
    /// `refreshes`.
    ResetTimer(u64),
    /// Read the catalog, then dispatch the request again to a handler that takes the state. See
    /// `routes::action`.
    NeedsState,
}

impl WritePlan {
    /// Returns the plan to reset the timer, or the plan to respond if the request has already reset
    /// it.
    pub fn reset_timer(request: &Request, timer: u64) -> WritePlan {
        if request.reset_timer == timer {
            WritePlan::respond("")
        } else {
            WritePlan::ResetTimer(timer)
        }
    }

    /// Responds with status 200 and this body.
    pub fn respond(json: &str) -> WritePlan {
        let mut reply = Reply::default();
        reply.body = json.into();
        WritePlan::Respond(reply.into())
    }
}

pub type WriteResult = Result<WritePlan, ApiError>;

/// Builds the response once the operations have been applied.
pub type RespondFn = fn(&Request, &ApplyResult<'_>, &mut Reply) -> Result<(), ApiError>;

/// The result of applying the operations.
pub struct ApplyResult<'a> {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The encoded records that the operations produced. If `is_rejected` is set, the body instead
    /// holds the position and the error text of each failed operation.
    pub body: &'a [u8],
    pub is_rejected: bool,
}

impl<'a> ApplyResult<'a> {
    pub fn decode(mut bytes: &'a [u8]) -> Result<ApplyResult<'a>, ApiError> {
        let reply = reply::Reply::decode(&mut bytes)
            .ok_or_else(|| server_error("the catalog returned no result"))?;
        if reply.status != Status::Ok {
            return Err(server_error(reply.status.to_string()));
        }
        if reply.flags & RESULTS_DROPPED != 0 {
            return Err(server_error(
                "the transaction took effect, but its results are too large to return",
            ));
        }
        let is_rejected = reply.flags & REJECTED != 0;
        let result = ApplyResult {
            succeeded: reply.flags & CONDITION_FAILED == 0,
            body: reply.body,
            is_rejected,
        };
        let is_unknown_token = result.failures().any(|(_, error)| error == ACL_NOT_FOUND);
        if is_unknown_token { Err(ApiError::new(403, ACL_NOT_FOUND)) } else { Ok(result) }
    }

    pub fn failures(&self) -> impl Iterator<Item = (u32, &'a str)> {
        let mut fields = FieldReader(if self.is_rejected { self.body } else { &[] });
        std::iter::from_fn(move || Some((u32::from_le_bytes(fields.array()?), fields.text()?)))
    }

    /// Fails with the error of the first failed operation, if any. Except for a permission error,
    /// `prefix` is put before the text, to match Consul's message.
    pub fn check(&self, prefix: &str) -> Result<(), ApiError> {
        match self.failures().next() {
            Some((_, error)) if error.starts_with("Permission denied") => {
                Err(ApiError::new(403, error.to_owned()))
            }
            Some((_, error)) => Err(server_error(format!("{prefix}{error}"))),
            None => Ok(()),
        }
    }

    /// Responds with the id of the session or prepared query that the command has created.
    pub fn respond_with_id(&self, record_kind: &str, reply: &mut Reply) -> Result<(), ApiError> {
        let id = self
            .body
            .last_chunk()
            .ok_or_else(|| server_error(format!("the {record_kind} has no id")))?;
        reply.body = format!(r#"{{"ID":"{}"}}"#, format_uuid(id)).into();
        Ok(())
    }
}

/// Responds with `true`, whether or not the conditions held.
pub fn respond_true(
    _: &Request,
    result: &ApplyResult<'_>,
    reply: &mut Reply,
) -> Result<(), ApiError> {
    result.check("")?;
    reply.put_bool(true);
    Ok(())
}

pub fn respond_empty(_: &Request, result: &ApplyResult<'_>, _: &mut Reply) -> Result<(), ApiError> {
    result.check("")
}

/// Returns the `WriteHeader` for a catalog command of this kind.
pub fn catalog_header(kind: u8) -> WriteHeader {
    WriteHeader::new(Catalog::ID, kind)
}

/// Submits the payload of an `Ops` to the log.
pub fn write_ops(cx: &mut Cx<'_>, token: u64, payload: &[u8]) {
    cx.write(&catalog_header(ops::WRITE), token, |out| out.extend_from_slice(payload));
}

/// Makes the catalog discard the records that the snapshot upload `id` has logged so far.
pub fn abort_restore(cx: &mut Cx<'_>, id: u64) {
    cx.write(&catalog_header(ops::STAGE_RESTORE), 0, |out| {
        encode_stage_restore(out, id, ops::ABORT_RESTORE, &[])
    });
}

/// Requests a view of the catalog. `query` is `QUERY_STATE` or `QUERY_AND_WATCH`.
pub fn read_catalog(cx: &mut Cx<'_>, consistency: Consistency, token: u64, query: u8) {
    cx.read(Catalog::ID, consistency, token, |out| out.push(query));
}
