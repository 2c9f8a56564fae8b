//! The state that the sessions of one edge lane share.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_base::{ConnId, Rng};
use quorate_wire::gzip::Press;
use ring::hmac;

use crate::config::Config;
use crate::refreshes::Refreshes;
use crate::renewals::Renewals;
use crate::waits::Waits;

pub struct Lane {
    pub config: Arc<Config>,
    ids: Rng,
    id_key: hmac::Key,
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
            id_key: hmac::Key::new(hmac::HMAC_SHA256, &config.secrets.seed),
            config,
            waits: Waits::default(),
            renewals: Renewals::default(),
            refreshes: Refreshes::default(),
            long: VecDeque::new(),
            press: Press::default(),
        }
    }

    /// Draws an id for a new session, token or other record. Some ids grant access, so earlier ones must not reveal it.
    pub fn fresh_id(&mut self) -> [u8; 16] {
        // `Secrets::of` uses the same key, but signs longer messages.
        let signature = hmac::sign(&self.id_key, &self.ids.next_u64().to_le_bytes());
        *signature.as_ref().first_chunk().expect("a signature has 32 bytes")
    }
}
