//! Checks the permission for a write before it is logged.

use quorate_realms::precheck;
use quorate_tables::{Command, Envelope, RealmId};

use crate::{Consistency, Cx, WriteHeader};

impl Cx<'_> {
    /// Checks whether a command of the `kv` or `core` realm may be logged. The response is a
    /// `PrecheckResult`. The read is linearizable, so a node that lags never rejects a permitted
    /// write.
    pub fn precheck(&mut self, header: &WriteHeader, token: u64, payload: &[u8]) {
        let WriteHeader { realm, kind, principal, session, request, .. } = *header;
        let envelope = Envelope {
            realm: realm as u8,
            kind,
            principal,
            session,
            request,
            ..Envelope::default()
        };
        let command = Command { envelope, payload };
        self.read(RealmId::Core, Consistency::Linearizable, token, |out| {
            precheck::write_query(&command, out)
        });
    }
}
