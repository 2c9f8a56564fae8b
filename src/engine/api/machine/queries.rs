//! Routes queries to their realms, on the apply stage and on the edges.

use quorate_base::meter::{Exhausted, Meter, REQUEST_LIMIT, Rate, TURN_LIMIT};
use quorate_base::work::{RECORD_COST, TURN_BUDGET};
use quorate_tables::access::ReadError;
use quorate_tables::{Command, Envelope, RealmId};

use super::Machine;
use crate::core::precheck;
use crate::core::reply::{self, Status};
use crate::realm::current_view::CurrentView;
use crate::realm::query::{Query, QueryCursor, QueryStep};

/// Why a query has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryError {
    /// The query has met a damaged page. It must start again after the repair.
    Repairing,
    /// The query is too expensive, and its realm has not handed it over to the door.
    Exhausted,
}

/// The `CurrentView` of each realm that has one, at the same position in the log.
pub struct CurrentViews(Vec<(RealmId, Box<dyn CurrentView>)>);

impl CurrentViews {
    #[inline]
    pub fn get(&self, realm: RealmId) -> Option<&dyn CurrentView> {
        self.0.iter().find(|(id, _)| *id == realm).map(|(_, view)| &**view)
    }

    /// See `CurrentView::prefetch`.
    pub fn prefetch(&mut self, realm: RealmId, queries: &[&[u8]]) {
        if let Some((_, view)) = self.0.iter_mut().find(|(id, _)| *id == realm) {
            view.prefetch(queries);
        }
    }
}

impl Machine {
    /// Runs one turn of a query; see `Realm::query`. If the query needs lost records, its reply is
    /// the realm's error. After an error, the reply and the progress of all turns are discarded.
    #[inline]
    pub fn query(
        &self,
        realm: RealmId,
        query: &Query<'_>,
        resume: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, QueryError> {
        let start = resume.as_ref().map_or(out.len(), |cursor| cursor.response_offset);
        let error = match self.route(realm, query, resume, out) {
            Ok(QueryStep::Pending) if query.meter.work() > REQUEST_LIMIT => Exhausted::Work.into(),
            Ok(QueryStep::Pending) if query.meter.work() > TURN_LIMIT => Exhausted::Turn.into(),
            Ok(step) => return Ok(step),
            Err(error) => {
                *resume = None;
                error
            }
        };

        let mut reply = Vec::new();
        let result = self.recover(realm, query, error, &mut reply);
        let may_continue = resume.is_some() && query.meter.work() <= REQUEST_LIMIT;
        if result.is_err() && may_continue {
            return Ok(QueryStep::Pending);
        }

        *resume = None;
        out.truncate(start);
        if result.is_ok() {
            out.append(&mut reply);
        }
        result
    }

    /// Hands over a query that has stopped with `error`, or writes the realm's error reply.
    #[cold]
    fn recover(
        &self,
        realm: RealmId,
        query: &Query<'_>,
        error: ReadError,
        reply: &mut Vec<u8>,
    ) -> Result<QueryStep, QueryError> {
        let result = match error {
            ReadError::Exhausted(Exhausted::Turn) => self.hand_over(realm, query, reply),
            error => Err(error),
        };
        let error = match result {
            Ok(QueryStep::Pending) | Err(ReadError::Exhausted(_)) => {
                return Err(QueryError::Exhausted);
            }
            Ok(step) => return Ok(step),
            Err(ReadError::Repairing) => return Err(QueryError::Repairing),
            Err(error @ ReadError::Lost(_)) => error,
        };

        let reader = match precheck::decode_query(realm, query.bytes) {
            Some(command) => self.checker_of(&command),
            None => realm,
        };
        reply.clear();
        if let Some(paging) = self.realms.paging(reader) {
            paging.write_loss_error(error, reply);
        }
        Ok(QueryStep::Done)
    }

    fn hand_over(
        &self,
        realm: RealmId,
        query: &Query<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        let realm = self.realms.get(realm).ok_or(Exhausted::Turn)?;
        let meter = Meter::for_turn(TURN_BUDGET);
        let result = realm.hand_over(&Query { meter: &meter, ..*query }, reply);
        query.meter.charge(meter.work());
        result
    }

    /// Executes a whole query for a tool or a test, as the realm's internal user. Panics if a
    /// page is unreadable.
    pub fn read(&self, realm: RealmId, query: &[u8], out: &mut Vec<u8>) {
        let user = self.specs.get(realm).map_or(0, |spec| spec.internal_user);
        let meter = Meter::unlimited();
        let query = Query { user, ..Query::new(query, &meter) };

        let mut resume = None;
        while let QueryStep::Pending =
            self.route(realm, &query, &mut resume, out).expect("the state is readable")
        {}
    }

    #[inline]
    fn route(
        &self,
        realm: RealmId,
        query: &Query<'_>,
        resume: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        match (precheck::decode_query(realm, query.bytes), self.realms.get(realm)) {
            (None, Some(realm)) => return realm.query(query, resume, out),
            (None, None) => reply::write_status(out, Status::Malformed),
            (Some(command), _) => self.precheck(&command, query.meter, out)?,
        }
        Ok(QueryStep::Done)
    }

    fn precheck(
        &self,
        command: &Command<'_>,
        meter: &Meter,
        out: &mut Vec<u8>,
    ) -> Result<(), ReadError> {
        meter.charge(RECORD_COST + Rate::PARSE.cost(command.payload.len()));

        let Envelope { session, request, .. } = command.envelope;
        let Some(realm) = self.realms.get(self.checker_of(command)) else { return Ok(()) };
        realm.precheck(command, self.core().find_request(session, request), meter, out)
    }

    /// The realm that answers the precheck of a command.
    fn checker_of(&self, command: &Command<'_>) -> RealmId {
        match command.envelope.realm {
            RealmId::CORE => self.exactly_once_realm.unwrap_or(RealmId::CORE),
            realm => realm,
        }
    }

    /// Warms the CPU cache with the records that these queries will read.
    pub fn prefetch_reads(&mut self, realm: RealmId, queries: &[&[u8]]) {
        if let Some(realm) = self.realms.get_mut(realm) {
            realm.prefetch_reads(queries);
        }
    }

    /// Takes the views for one edge. The machine must not be in the middle of a command.
    pub fn current_views(&self) -> CurrentViews {
        let views = self.realms.iter().filter_map(|(id, realm)| Some((id, realm.current_view()?)));
        CurrentViews(views.collect())
    }
}
