//! Prepared queries, indexed by id, by name and, for templates, by name prefix.

use super::Catalog;
use super::ops::Verb;
use super::records::{Id, Query};
use super::refusals::uuid;
use super::tables::Place;
use super::topics::Topic;
use super::work::{Done, Refusal};

/// The query's keys in the index `QueriesBy`.
fn places(id: &Id, query: &Query<'_>) -> Vec<Vec<u8>> {
    let name = query.name.to_ascii_lowercase();
    let by = |tag: &[u8], rest: &[u8]| [tag, rest].concat();
    let mut places = Vec::new();
    if !name.is_empty() {
        places.push(by(b"n", name.as_bytes()));
    }
    if query.is_template == 1 {
        places.push(by(b"t", name.as_bytes()));
    }
    if !query.session.is_empty() {
        places.push(by(&[b"s", query.session].concat(), id));
    }
    places
}

impl Catalog {
    pub(super) fn on_query(&mut self, verb: Verb, id: &Id, asked: Query<'_>) -> Done {
        let is_new = self.state.query(id).is_none();
        if is_new && verb != Verb::Set {
            return Err(format!("Cannot modify non-existent prepared query: '{}'", uuid(id)));
        }
        match verb {
            Verb::Delete => self.drop_query(id),
            _ => {
                self.put_query(id, asked)?;
                self.work.found.extend_from_slice(id);
            }
        }
        Ok(true)
    }

    fn put_query(&mut self, id: &Id, asked: Query<'_>) -> Result<(), Refusal> {
        let found_by = self.state.table(Place::QueriesBy);
        let places = places(id, &asked);
        if places.iter().any(|place| found_by.get(place).is_some_and(|other| other != id)) {
            return Err(match asked.name {
                "" => "a query template with an empty name already exists".into(),
                name => format!("name '{name}' aliases an existing query name"),
            });
        }
        if let Ok(session) = asked.session.try_into()
            && self.state.session(session).is_none()
        {
            return Err(format!("invalid session \"{}\"", uuid(session)));
        }
        let (index, old) = (self.work.index, self.state.query(id));
        let query = Query { create: self.work.created(old.map(|old| old.create)), modify: index, ..asked };
        let mut record = Vec::new();
        query.write(&mut record);
        self.drop_query(id);
        self.state.put(Place::Queries, id, &record);
        for place in &places {
            self.state.put(Place::QueriesBy, place, id);
        }
        self.change(Topic::Queries);
        Ok(())
    }

    pub(super) fn drop_query(&mut self, id: &Id) {
        let Some(record) = self.state.table(Place::Queries).get(id).map(<[u8]>::to_vec) else { return };
        let Some(query) = Query::open(&record) else { return };
        for place in places(id, &query) {
            self.state.table_mut(Place::QueriesBy).remove(&place);
        }
        self.state.table_mut(Place::Queries).remove(id);
        self.change(Topic::Queries);
    }

    /// The first query that is bound to this session.
    pub(super) fn query_of(&self, session: &Id) -> Option<Id> {
        let place = self.first_below(Place::QueriesBy, &[b"s", &session[..]].concat())?;
        place.last_chunk().copied()
    }
}
