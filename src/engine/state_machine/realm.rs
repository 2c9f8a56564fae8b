//! Adapts a [`StateMachine`] to a realm.
//!
//! The realm does not implement `Paging`. Its tables are therefore always in memory, and the state
//! machine never meets a page that it cannot read.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::sync::Arc;

use quorate_api::core::reply::Status as CoreStatus;
use quorate_api::{
    ApplyContext, Command, Effects, Meter, Progress, Query, QueryCursor, QueryStep, Rate,
    ReadError, Realm, RealmId, RealmSpec, View, reject,
};
use quorate_tables::Table;
use quorate_tables::snapshot::HISTORY_TABLE;

use crate::StateMachine;
use crate::wire::{REPLY_MAX, Status};

/// The only kind of command. Its payload is the client's command, unchanged.
pub const APPLY: u8 = 1;

pub fn spec<S: StateMachine>(id: RealmId) -> RealmSpec {
    RealmSpec {
        rejection_count: |command| S::adds_data(command.payload).into(),
        ..RealmSpec::new(id, "state machine", Adapter::<S>::new)
    }
}

/// Splits the realm's reply to a command into its status and the state machine's reply.
///
/// The status is the last byte, so that the state machine can write directly to an empty buffer.
pub fn split_reply(reply: &[u8]) -> (Status, &[u8]) {
    let (&code, body) = reply.split_last().expect("each reply has a status");
    (Status::from_code(code).expect("the realm writes a valid status"), body)
}

const RETAINED_REPLY_BYTES: usize = 64 << 10;

type QueryFn = fn(&[Table], &[u8], &mut Vec<u8>, &Meter) -> Result<(), ReadError>;

/// A query that has exhausted its turn, with the state on which a worker repeats it.
pub struct LongQuery {
    tables: Vec<Table>,
    query: Vec<u8>,
    execute: QueryFn,
}

impl LongQuery {
    pub fn size_bytes(&self) -> usize {
        self.query.len() + self.tables.len() * size_of::<Table>()
    }

    pub fn run(&self, meter: &Meter) -> Result<Vec<u8>, ReadError> {
        let mut reply = Vec::new();
        (self.execute)(&self.tables, &self.query, &mut reply, meter)?;
        meter.reserve(reply.len().saturating_sub(meter.reserved_bytes()))?;
        Ok(reply)
    }
}

struct Adapter<S> {
    tables: Vec<Table>,
    /// Receives the reply to a query. The engine's own buffer also holds the replies for other
    /// clients, which the state machine must not be able to change.
    query_reply: RefCell<Vec<u8>>,
    machine: PhantomData<fn() -> S>,
}

impl<S: StateMachine> Adapter<S> {
    fn new() -> Adapter<S> {
        const {
            let is_valid = S::TABLES >= 1 && S::TABLES <= HISTORY_TABLE as usize;
            assert!(is_valid, "`StateMachine::TABLES` must be from 1 to 128");
        }

        let tables = std::iter::repeat_with(Table::new).take(S::TABLES).collect();
        Adapter { tables, query_reply: RefCell::default(), machine: PhantomData }
    }
}

impl<S: StateMachine> Realm for Adapter<S> {
    fn supports(&self, kind: u8) -> bool {
        kind == APPLY
    }

    fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        // Only one member needs the reply. The state machine does not learn which, so that it
        // behaves alike on all of them.
        S::apply(ctx, &mut self.tables, command.payload, &mut effects.reply, meter);

        if effects.reply.len() <= REPLY_MAX {
            effects.reply.push(Status::Done as u8);
        } else {
            meter.charge_each(Rate::TRANSFER, effects.reply.len());
            effects.reply = vec![Status::ReplyTooLarge as u8];
        }
        Progress::Done
    }

    fn reject(&mut self, command: &Command<'_>, effects: &mut Effects, _: &Meter) {
        let status = match reject::status(command) {
            CoreStatus::TooLarge => Status::TooLarge,
            _ => Status::DiskFull,
        };
        effects.reply.push(status as u8);
    }

    fn query(
        &self,
        query: &Query<'_>,
        _: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        let mut reply = self.query_reply.borrow_mut();
        let result = S::query(&self.tables, query.bytes, &mut reply, query.meter)
            .and_then(|()| Ok(query.meter.append(out, &reply)?));

        reply.clear();
        reply.shrink_to(RETAINED_REPLY_BYTES);
        result.map(|()| QueryStep::Done)
    }

    fn hand_over(&self, query: &Query<'_>, _: &mut Vec<u8>) -> Result<QueryStep, ReadError> {
        let tables = self.tables.iter().map(Table::view).collect();
        let long_query = LongQuery { tables, query: query.bytes.into(), execute: S::query };
        Ok(QueryStep::View(View::new(Arc::new(long_query))))
    }

    fn tables(&self) -> &[Table] {
        &self.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.tables
    }
}
