//! The credentials with which a node authenticates itself and its peers.

use std::sync::Arc;

use quorate_pipeline::peer::Secrets;
use quorate_runtime::key_ring::KeyRing;

use crate::config::Config;
use crate::key_files;
use crate::reload::{self, ReloadErrors, Reloader};
use crate::start;
use crate::start_error::StartError;

pub struct Security {
    /// The TLS keys, or `None` if TLS is disabled.
    pub tls: Option<Arc<KeyRing>>,
    /// The secrets that members share, if they do not authenticate with certificates.
    pub peer_secrets: Option<Secrets>,
    pub reload_errors: ReloadErrors,
}

impl Security {
    /// Loads the certificates and secrets. Also starts the thread that reloads them and runs
    /// `other_reloaders`.
    pub fn load(config: &Config, other_reloaders: Vec<Reloader>) -> Result<Security, StartError> {
        let tls = key_files::open(config)?;
        let mut reloaders: Vec<Reloader> =
            tls.iter().map(|tls| key_files::reloader(tls, config)).collect();
        reloaders.extend(other_reloaders);
        let peer_secrets = start::load_secrets(config)?;
        reloaders.extend(
            peer_secrets.as_ref().and_then(|secrets| start::secrets_reloader(config, secrets)),
        );
        let reload_errors = reload::watch(reloaders).map_err(StartError::Thread)?;
        Ok(Security { tls, peer_secrets, reload_errors })
    }
}
