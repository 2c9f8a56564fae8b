//! Certificates and keys for a node's connections: read at the start, and again when the files change. Existing connections stay
//! open, except those of peers whose certificate was revoked.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use quorate_base::ports::Listener;
use quorate_doors::{Tls, listener};
use quorate_tls::{self as tls, BadTls, Names, Papers, Shown, Trust};
use rustls::{ClientConfig, ServerConfig};

use crate::config::{ByHost, Clients, Config};
use crate::reload::Reloader;

/// `None`: without TLS.
#[derive(Default)]
pub struct Keys {
    doors: Option<Arc<ServerConfig>>,
    /// The same for doors that also speak HTTP/2.
    http2: Option<Arc<ServerConfig>>,
    /// Also accepts clients without a certificate: a table of rights says what they may do.
    pub admin: Option<Arc<ServerConfig>>,
    peers: Option<Arc<ServerConfig>>,
    pub dials: Option<Arc<ClientConfig>>,
    /// Verifies the certificates of peers. `None`: peers do not identify themselves by certificates.
    pub trust: Option<Arc<Trust>>,
    pub shown: Vec<Shown>,
}

impl Keys {
    pub fn of(&self, at: Listener) -> Option<&Arc<ServerConfig>> {
        match listener(at) {
            None => self.peers.as_ref(),
            Some(spec) if spec.tls == Tls::Off => None,
            Some(spec) if spec.http2 => self.http2.as_ref(),
            Some(_) => self.doors.as_ref(),
        }
    }

    /// Reads the files, and checks that they match each other and are issued to this node. `None`: the configuration names none.
    fn read(config: &Config) -> Result<Option<Keys>, BadTls> {
        if let Some(by_host) = &config.by_host {
            return Keys::by_host(by_host).map(Some);
        }
        let Some((paths, clients)) = &config.tls else { return Ok(None) };
        let papers = Papers::load(paths)?;
        papers.check()?;
        if config.members.len() > 1 && !papers.nodes().contains(&config.node) {
            let why = format!(
                "peers will not accept it for node {}: it lacks the name {}; issue a certificate with exactly this subject \
                 alternative name (DNS): a wildcard names no node",
                config.node,
                tls::node_name(config.node)
            );
            return Err(BadTls { file: paths.cert.clone(), why });
        }
        Ok(Some(Keys {
            doors: Some(papers.server(*clients == Clients::Required, false)?),
            http2: Some(papers.server(*clients == Clients::Required, true)?),
            admin: Some(papers.server(false, false)?),
            peers: Some(papers.server(true, false)?),
            dials: Some(papers.client(&Names::Node)?),
            trust: papers.trust(),
            shown: papers.shown(),
        }))
    }

    fn by_host(ByHost { clients, demands, peers }: &ByHost) -> Result<Keys, BadTls> {
        let mut keys = Keys::default();
        if let Some(paths) = clients {
            let papers = Papers::load(paths)?;
            let required = *demands == Clients::Required;
            (keys.doors, keys.http2) =
                (Some(papers.server(required, false)?), Some(papers.server(required, true)?));
            (keys.admin, keys.shown) = (keys.doors.clone(), papers.shown());
        }
        if let Some(paths) = peers {
            let papers = Papers::load(paths)?;
            (keys.peers, keys.dials) =
                (Some(papers.server(true, false)?), Some(papers.client(&paths.names)?));
            keys.trust = papers.trust();
            keys.shown.extend(
                papers.shown().into_iter().filter(|shown| !keys.shown.contains(shown)).collect::<Vec<_>>(),
            );
        }
        Ok(keys)
    }
}

/// The keys in force, for all loops and the admin door.
pub struct KeyRing {
    now: Mutex<Arc<Keys>>,
    /// Incremented with each change.
    edition: AtomicU64,
}

impl KeyRing {
    pub fn now(&self) -> Arc<Keys> {
        self.now.lock().expect("the mutex is not poisoned").clone()
    }

    pub fn edition(&self) -> u64 {
        self.edition.load(Ordering::Acquire)
    }

    /// `None`: the configuration names no files.
    pub fn open(config: &Config) -> Result<Option<Arc<KeyRing>>, BadTls> {
        let ring = |keys| KeyRing { now: Mutex::new(Arc::new(keys)), edition: AtomicU64::new(0) };
        Ok(Keys::read(config)?.map(|keys| Arc::new(ring(keys))))
    }

    /// Reads the keys again when their files change.
    pub fn again(self: &Arc<KeyRing>, config: &Config) -> Reloader {
        let by_host = config.by_host.iter().flat_map(|by_host| [&by_host.clients, &by_host.peers]).flatten();
        let paths = by_host.chain(config.tls.iter().map(|(paths, _)| paths));
        let files = paths.flat_map(|paths| paths.files().map(Path::to_owned)).collect();
        let (ring, config) = (self.clone(), config.clone());
        Reloader::new(files, move || ring.renew(&config).map_err(|why| why.to_string()))
    }

    fn renew(&self, config: &Config) -> Result<(), BadTls> {
        let keys = Keys::read(config)?.expect("there were some at the start");
        for Shown { what, file, name, until } in &keys.shown {
            tracing::info!("read again: {}, {what} of {name:?}, until {until}", file.display());
        }
        *self.now.lock().expect("the mutex is not poisoned") = Arc::new(keys);
        self.edition.fetch_add(1, Ordering::Release);
        Ok(())
    }
}
