//! The state that the sessions of one edge share.

use std::sync::Arc;

use quorate_base::Rng;
use quorate_codecs::gzip::Compressor;
use ring::hmac;

use crate::door::blocking_queries::BlockingQueries;
use crate::door::config::Config;
use crate::door::refreshes::RefreshBatcher;
use crate::door::renewals::RenewalBatcher;

pub struct EdgeState {
    pub config: Arc<Config>,
    id_rng: Rng,
    id_key: hmac::Key,
    pub blocking_queries: BlockingQueries,
    pub renewals: RenewalBatcher,
    pub refreshes: RefreshBatcher,
    pub compressor: Compressor,
}

impl EdgeState {
    pub fn new(edge_index: u8, config: Arc<Config>) -> EdgeState {
        EdgeState {
            id_rng: Rng::new(config.seed ^ u64::from(edge_index) << 56),
            id_key: hmac::Key::new(hmac::HMAC_SHA256, &config.secrets.seed),
            config,
            blocking_queries: BlockingQueries::default(),
            renewals: RenewalBatcher::default(),
            refreshes: RefreshBatcher::default(),
            compressor: Compressor::default(),
        }
    }

    /// Generates an id for a new session, token or other record. Some ids grant access, so an id
    /// must not be predictable from earlier ids.
    pub fn generate_id(&mut self) -> [u8; 16] {
        // `Secrets::derive` uses the same key but signs longer messages, so the inputs never
        // collide.
        let signature = hmac::sign(&self.id_key, &self.id_rng.next_u64().to_le_bytes());
        *signature.as_ref().first_chunk().expect("a signature has 32 bytes")
    }
}
