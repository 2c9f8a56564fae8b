//! Authorizes a request and calls its handler, on an event loop or on a worker. Nothing here
//! touches the connection, so an evaluation can start again.

use quorate_api::ReadError;
use quorate_base::MemberChange;
use quorate_base::meter::Rate;
use quorate_tables::PAYLOAD_MAX;

use crate::door::archive::Importer;
use crate::door::archive::restore::new_importer;
use crate::door::context::Context;
use crate::door::error::ApiError;
use crate::door::ops::{Ops, WritePlan, WriteResult};
use crate::door::permissions;
use crate::door::progress::{Progress, ReadResult};
use crate::door::records::parse_uuid;
use crate::door::reply::Reply;
use crate::door::request::Request;
use crate::door::routes::{self, Action, ReadHandler};
use crate::realm::ops::Op;
use crate::realm::permissions::Caller;
use crate::realm::records::Id;
use crate::realm::{Reader, State};

/// What the session must do about a request.
#[expect(clippy::large_enum_variant, reason = "reads are frequent, and must not allocate")]
pub enum Verdict {
    Unauthorized(ApiError),
    /// The first step of a handler that builds a response.
    Read(Reply, ReadResult),
    Write(Write),
    Renew(Option<Caller>, RenewalCheck),
    Members(Result<MemberChange, ApiError>),
    Restore(Importer),
}

impl Verdict {
    pub fn memory_bytes(&self) -> usize {
        match self {
            Verdict::Read(reply, _) => reply.memory_bytes(),
            Verdict::Write(write) => write.memory_bytes(),
            _ => 0,
        }
    }
}

/// The result of a handler that builds operations.
pub struct Write {
    pub ops: Ops,
    pub plan: WriteResult,
    /// Set if the operations need not be logged, because they would be denied or change nothing.
    /// It holds the encoded denials, if there are any.
    pub refusal: Option<Vec<u8>>,
}

impl Write {
    fn memory_bytes(&self) -> usize {
        let reply_bytes = match &self.plan {
            Ok(WritePlan::Respond(reply)) => reply.memory_bytes(),
            _ => 0,
        };
        reply_bytes + self.ops.payload.capacity() + self.refusal.as_ref().map_or(0, Vec::capacity)
    }
}

/// Whether a request may renew the session that it names.
pub enum RenewalCheck {
    Permitted(Id),
    Denied(ApiError),
    /// The id is not a UUID, so no session has it.
    NotFound(ApiError),
    Malformed(ApiError),
}

fn check_renewal(
    request: &Request,
    context: &Context<'_>,
    state: Option<Reader<'_>>,
) -> RenewalCheck {
    let id = match request.required_name("Missing session").map(parse_uuid) {
        Ok(Some(id)) => id,
        Ok(None) => {
            let text = format!("Session id '{}' not found", request.key_text());
            return RenewalCheck::NotFound(ApiError::new(404, text));
        }
        Err(error) => return RenewalCheck::Malformed(error),
    };

    // Renewing a session needs the same permission as destroying it.
    match state.map(|state| state.authorize(&context.authorizer, &Op::DestroySession(id))) {
        Some(Err(error)) => RenewalCheck::Denied(ApiError::new(403, error)),
        _ => RenewalCheck::Permitted(id),
    }
}

/// Evaluates a request. `state` is present if the action or the ACL check needs it. `new_id` is an
/// unused id. Fails only if the meter is exhausted or the state is unreadable.
#[inline]
pub fn evaluate(
    request: &Request,
    node: Context<'_>,
    state: Option<&State>,
    new_id: Id,
) -> Result<Verdict, ApiError> {
    let state = state.map(|state| state.read(node.meter));
    let context = match state.map(|state| permissions::authorize(request, &node, state)) {
        None => node,
        Some(Ok(context)) => context,
        Some(Err(error)) if error.exhaustion().is_some() => return Err(error),
        Some(Err(error)) => return Ok(Verdict::Unauthorized(error)),
    };

    call_handler(request, &context, state, new_id)
        .map_err(|error| permissions::restrict_worker(error, request, &context))
}

#[inline]
fn call_handler(
    request: &Request,
    context: &Context<'_>,
    state: Option<Reader<'_>>,
    new_id: Id,
) -> Result<Verdict, ApiError> {
    let read_verdict = |reply, result: ReadResult| match result {
        Err(error) if error.exhaustion().is_some() => Err(error),
        result => Ok(Verdict::Read(reply, result)),
    };

    match (routes::action(request), state) {
        (Action::Local(handler), _) => {
            let mut reply = Reply::default();
            let result = handler(request, context, &mut reply);
            read_verdict(reply, result)
        }
        (Action::Read(handler), Some(state)) => {
            let mut reply = Reply::default();
            let result = run_step(handler, request, context, state.state(), &mut reply, false);
            read_verdict(reply, result)
        }
        (Action::Write(handler), _) => {
            let mut ops = Ops::new(new_id, context.caller);
            let plan = handler(request, context, &mut ops);
            check_write(ops, plan, state)
        }
        (Action::ReadWrite(handler) | Action::Refresh(handler), Some(state)) => {
            let mut ops = Ops::new(new_id, context.caller);
            let plan = handler(request, context, state, &mut ops);
            check_write(ops, plan, Some(state))
        }
        (Action::Renew, _) => {
            Ok(Verdict::Renew(context.caller, check_renewal(request, context, state)))
        }
        (Action::Members(handler), _) => Ok(Verdict::Members(handler(request, context))),
        (Action::Restore, Some(state)) => Ok(Verdict::Restore(new_importer(context, state)?)),
        (Action::Read(_) | Action::ReadWrite(_) | Action::Refresh(_) | Action::Restore, None) => {
            unreachable!("these actions always read the state")
        }
    }
}

fn check_write(
    ops: Ops,
    plan: WriteResult,
    state: Option<Reader<'_>>,
) -> Result<Verdict, ApiError> {
    let plan = match plan {
        Err(error) if error.exhaustion().is_some() => return Err(error),
        plan => ops.check_size(PAYLOAD_MAX).and(plan),
    };

    let mut refusal = None;
    if let (Ok(WritePlan::Commit(_)), Some(state)) = (&plan, state) {
        let denials = state.denials(&ops.payload)?;
        refusal = (!denials.is_empty() || state.is_no_op(&ops.payload)?).then_some(denials);
    }
    Ok(Verdict::Write(Write { ops, plan, refusal }))
}

/// Runs one step of a read handler. If it meets a damaged page, the response starts again after the
/// repair, unless a part of it has been sent. If it exhausts its turn, it leaves `reply` ready for
/// a worker.
#[inline]
pub fn run_step(
    handler: ReadHandler,
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
    is_partly_sent: bool,
) -> ReadResult {
    let len_before = reply.body.len();
    let result =
        state.read_step(|state| handler(request, context, state.read(context.meter), reply));
    context.meter.charge_each(Rate::TRANSFER, reply.body.len().saturating_sub(len_before));
    reply.report_filtered(request, context);

    let Err(ApiError { read_error: Some(error), .. }) = result else { return result };
    if !(matches!(error, ReadError::Exhausted(_)) && reply.has_started()) {
        reply.restart();
    }
    match error {
        ReadError::Repairing if !is_partly_sent => Ok(Progress::Continue),
        ReadError::Exhausted(error) => Err(error.into()),
        error => Err(ApiError::new(500, error.for_client(context.caller.is_some()).to_string())),
    }
}
