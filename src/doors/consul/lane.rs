//! The state that the sessions of one edge lane share.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_base::{ConnId, Rng};
use quorate_wire::gzip::Press;

use crate::config::Config;
use crate::refreshes::Refreshes;
use crate::renewals::Renewals;
use crate::waits::Waits;

pub struct Lane {
    pub config: Arc<Config>,
    ids: Rng,
    pub waits: Waits,
    pub renewals: Renewals,
    pub refreshes: Refreshes,
    /// Connections with long responses, served round-robin.
    pub long: VecDeque<ConnId>,
    pub press: Press,
}

impl Lane {
    pub fn new(number: u8, config: Arc<Config>) -> Lane {
        Lane {
            ids: Rng::new(config.seed ^ u64::from(number) << 56),
            config,
            waits: Waits::default(),
            renewals: Renewals::default(),
            refreshes: Refreshes::default(),
            long: VecDeque::new(),
            press: Press::default(),
        }
    }

    /// Draws a random id for a new session, token or other record.
    pub fn fresh_id(&mut self) -> [u8; 16] {
        let words = [self.ids.next_u64(), self.ids.next_u64()].map(u64::to_be_bytes);
        let mut id = [0; 16];
        id.copy_from_slice(words.as_flattened());
        id
    }
}
