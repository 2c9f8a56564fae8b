//! Takes the place of the register realm in a server: one empty table, and no commands.

use quorate_tables::access::ReadError;
use quorate_tables::checkpoint::SummaryFn;
use quorate_tables::{Command, Table};

use crate::{
    ApplyContext, Effects, Meter, Paging, Progress, Query, QueryCursor, QueryStep, Realm, RealmSpec,
};

pub fn spec() -> RealmSpec {
    RealmSpec::new(super::ID, "register", Placeholder::default)
}

#[derive(Default)]
struct Placeholder {
    tables: [Table; 1],
}

impl Realm for Placeholder {
    fn supports(&self, _kind: u8) -> bool {
        false
    }

    fn apply(&mut self, _: &ApplyContext, _: &Command<'_>, _: &mut Effects, _: &Meter) -> Progress {
        Progress::Done
    }

    fn query(
        &self,
        _: &Query<'_>,
        _: &mut Option<QueryCursor>,
        _: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        Ok(QueryStep::Done)
    }

    fn tables(&self) -> &[Table] {
        &self.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.tables
    }

    fn paging(&self) -> Option<&dyn Paging> {
        Some(self)
    }

    fn paging_mut(&mut self) -> Option<&mut dyn Paging> {
        Some(self)
    }
}

/// Checkpoints record that the table is evictable.
impl Paging for Placeholder {
    fn summary_fn(&self, _table: usize) -> Option<SummaryFn> {
        Some(|_, _| None)
    }
}
