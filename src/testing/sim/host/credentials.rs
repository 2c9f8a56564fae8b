//! The secret and the keys with which members authenticate each other, and the receiver of the
//! admin commands that they forward.

use std::sync::Arc;

use quorate_base::channel::{Rx, Tx, channel};
use quorate_base::{ConnId, MemberId};
use quorate_pipeline::peer::{AdminQuery, DirKey, Mailbox, Secrets};

/// Stands in for the node's admin server, and receives the admin commands that peers forward to the
/// node.
pub struct FakeAdmin {
    queries: Rx<(ConnId, AdminQuery)>,
    _responses: Tx<(ConnId, Vec<u8>)>,
}

impl FakeAdmin {
    pub fn new() -> (FakeAdmin, Mailbox) {
        let (queries_tx, queries) = channel(64);
        let (_responses, responses_rx) = channel(1);
        (
            FakeAdmin { queries, _responses },
            Mailbox { requests: queries_tx, responses: responses_rx },
        )
    }

    pub fn next_query(&mut self) -> Option<AdminQuery> {
        self.queries.try_recv().map(|(_, query)| query)
    }
}

/// The cluster secret that all members share.
pub fn secrets() -> Secrets {
    Secrets::new(b"the secret of this world", false).expect("it is long enough")
}

/// The key of the data directory that belongs to this incarnation of a node.
pub fn dir_key(member_id: MemberId) -> Arc<DirKey> {
    let mut seed = [member_id.id.0; DirKey::SEED_LEN];
    seed[..8].copy_from_slice(&member_id.incarnation.0.to_le_bytes());
    Arc::new(DirKey::from_seed(&seed))
}
