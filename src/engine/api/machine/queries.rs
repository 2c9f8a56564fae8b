//! Routes queries to their realms, on the apply stage and on the edges.

use quorate_tables::access::ReadError;
use quorate_tables::{Command, Envelope, RealmId};

use super::Machine;
use crate::core::precheck;
use crate::core::reply::{self, Status};
use crate::realm::current_view::CurrentView;
use crate::realm::query::{Query, QueryBudget, QueryStep};

/// The query has met a damaged page. It must start again after the repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Repairing;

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
    /// See `Realm::query`. If the query needs lost records, its reply is the realm's error.
    #[inline]
    pub fn query(
        &self,
        realm: RealmId,
        query: &Query<'_>,
        budget: &mut QueryBudget,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, Repairing> {
        let error = match budget.run_turn(out, |budget, out| self.route(realm, query, budget, out))
        {
            Ok(step) => return Ok(step),
            Err(ReadError::Repairing) => return Err(Repairing),
            Err(error @ ReadError::Lost(_)) => error,
        };

        let reader = match precheck::decode_query(realm, query.bytes) {
            Some(command) => self.checker_of(&command),
            None => realm,
        };
        if let Some(paging) = self.realms.paging(reader) {
            paging.write_loss_error(error, out);
        }
        Ok(QueryStep::Done)
    }

    /// Executes a whole query for a tool or a test, as the realm's internal user. Panics if a
    /// page is unreadable.
    pub fn read(&self, realm: RealmId, query: &[u8], out: &mut Vec<u8>) {
        let user = self.specs.get(realm).map_or(0, |spec| spec.internal_user);
        let query = Query { user, ..Query::new(query) };

        let mut budget = QueryBudget::new(usize::MAX);
        while let QueryStep::Pending =
            self.route(realm, &query, &mut budget, out).expect("the state is readable")
        {
            budget.visits = usize::MAX;
        }
    }

    #[inline]
    fn route(
        &self,
        realm: RealmId,
        query: &Query<'_>,
        budget: &mut QueryBudget,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        match (precheck::decode_query(realm, query.bytes), self.realms.get(realm)) {
            (None, Some(realm)) => return realm.query(query, budget, out),
            (None, None) => reply::write_status(out, Status::Malformed),
            (Some(command), _) => self.precheck(&command, budget, out),
        }
        Ok(QueryStep::Done)
    }

    fn precheck(&self, command: &Command<'_>, budget: &mut QueryBudget, out: &mut Vec<u8>) {
        budget.spend(2 + command.payload.len() / 64, 0);

        let Envelope { session, request, .. } = command.envelope;
        if let Some(realm) = self.realms.get(self.checker_of(command)) {
            realm.precheck(command, self.core().find_request(session, request), budget, out);
        }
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
