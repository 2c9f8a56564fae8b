//! Prepared queries, indexed by id, by name and, for templates, by name prefix.

use super::errors::{format_uuid, invalid_session};
use super::execution::{Executor, OpError, OpOutcome};
use super::ops::Verb;
use super::records::{Id, Query};
use super::tables::TableId;
use super::topics::Topic;

/// The keys under which the `QueryIndex` table lists this prepared query: by name, as a template,
/// and by session.
fn index_keys(id: &Id, query: &Query<'_>) -> Vec<Vec<u8>> {
    let name = query.name.to_ascii_lowercase();
    let tagged_key = |tag: &[u8], rest: &[u8]| [tag, rest].concat();
    let mut keys = Vec::new();
    if !name.is_empty() {
        keys.push(tagged_key(b"n", name.as_bytes()));
    }
    if query.is_template == 1 {
        keys.push(tagged_key(b"t", name.as_bytes()));
    }
    if !query.session.is_empty() {
        keys.push(tagged_key(&[b"s", query.session].concat(), id));
    }
    keys
}

impl Executor<'_> {
    pub(super) fn apply_query_op(
        &mut self,
        verb: Verb,
        id: &Id,
        requested_query: Query<'_>,
    ) -> OpOutcome {
        let is_new = self.state.read().query(id).is_none();
        if is_new && verb != Verb::Set {
            return Err(format!(
                "Cannot modify non-existent prepared query: '{}'",
                format_uuid(id)
            ));
        }
        if verb == Verb::Delete {
            self.delete_query(id);
        } else {
            self.put_query(id, requested_query)?;
            self.execution.results.extend_from_slice(id);
        }
        Ok(true)
    }

    fn put_query(&mut self, id: &Id, requested_query: Query<'_>) -> Result<(), OpError> {
        let owner = |key: &[u8]| self.state.read().get(TableId::QueryIndex, key);
        let keys = index_keys(id, &requested_query);
        if keys.iter().any(|key| owner(key).is_some_and(|other| other != id)) {
            return Err(match requested_query.name {
                "" => "a query template with an empty name already exists".into(),
                name => format!("name '{name}' aliases an existing query name"),
            });
        }
        if let Ok(session) = requested_query.session.try_into()
            && self.state.read().session(session).is_none()
        {
            return Err(invalid_session(session));
        }
        let create =
            self.execution.create_index_for(self.state.read().query(id).map(|old| old.create));
        let record = Query { create, modify: self.execution.index, ..requested_query }.encode();
        self.delete_query(id);
        self.state.put(TableId::Queries, id, &record);
        for key in &keys {
            self.state.put(TableId::QueryIndex, key, id);
        }
        self.mark_changed(Topic::Queries);
        Ok(())
    }

    pub(super) fn delete_query(&mut self, id: &Id) {
        let Some(record) = self.state.copy_record(TableId::Queries, id) else { return };
        let Some(query) = Query::open(&record) else { return };
        for key in index_keys(id, &query) {
            self.state.remove(TableId::QueryIndex, &key);
        }
        self.state.remove(TableId::Queries, id);
        self.mark_changed(Topic::Queries);
    }

    /// The first query that is bound to this session.
    pub(super) fn first_session_query(&self, session: &Id) -> Option<Id> {
        let key = self
            .state
            .read()
            .first_key_with_prefix(TableId::QueryIndex, &[b"s", &session[..]].concat())?;
        key.last_chunk().copied()
    }
}
