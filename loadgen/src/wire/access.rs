//! How clients connect: TLS and authentication. Secrets are never stored.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};
use serde::{Deserialize, Serialize};

use crate::words::Protocol;

/// TLS and authentication.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
pub struct Credentials {
    /// Use TLS, and trust servers with a certificate of these authorities (PEM)
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// The client's certificate (PEM)
    #[arg(long, value_name = "FILE", requires_all = ["tls_key", "tls_ca"])]
    pub tls_cert: Option<PathBuf>,
    /// Its private key (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// Name that the servers' certificates must have [default: the host as given]
    #[arg(long, value_name = "NAME", requires = "tls_ca")]
    pub tls_name: Option<String>,
    /// zk: digest authentication, with keys that only this user may access; etcd: its user. Also $LOADGEN_USER
    #[arg(long, value_name = "NAME:PASSWORD")]
    pub user: Option<String>,
    /// consul: the ACL token. Also $LOADGEN_TOKEN
    #[arg(long, value_name = "TOKEN")]
    pub token: Option<String>,
}

#[derive(Clone, Default)]
pub struct Access {
    pub tls: Option<Tls>,
    /// ZooKeeper's digest, etcd's user.
    pub user: Option<(String, String)>,
    /// Consul's ACL token.
    pub token: Option<String>,
}

#[derive(Clone)]
pub struct Tls {
    config: Arc<ClientConfig>,
    /// Without ALPN, for the requests that find the leader.
    pub plain: Arc<ClientConfig>,
    /// The names that the servers' certificates must have. Servers that are not listed must have their address there.
    names: Vec<(SocketAddr, ServerName<'static>)>,
    name: Option<ServerName<'static>>,
}

impl Access {
    /// `servers`: names as typed, with what they were resolved to.
    pub fn read(
        typed: &Credentials,
        target: Protocol,
        servers: &[(String, SocketAddr)],
    ) -> Result<Access, String> {
        let from_env = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let takes_user = matches!(target, Protocol::Zk | Protocol::Etcd);
        let user = typed.user.clone().or_else(|| takes_user.then(|| from_env("LOADGEN_USER")).flatten());
        let token = typed.token.clone();
        let token =
            token.or_else(|| (target == Protocol::Consul).then(|| from_env("LOADGEN_TOKEN")).flatten());
        if user.is_some() && !takes_user {
            return Err(match target {
                Protocol::Consul => "--user is for zk and etcd; Consul takes --token".into(),
                _ => "--user is for zk and etcd; native clients authenticate with --tls-cert".into(),
            });
        }
        if token.is_some() && target != Protocol::Consul {
            return Err("--token is only for Consul; zk and etcd take --user NAME:PASSWORD".into());
        }
        let user = user
            .map(|user| {
                let (name, password) = user.split_once(':').ok_or("--user must be NAME:PASSWORD")?;
                Ok::<_, String>((name.to_string(), password.to_string()))
            })
            .transpose()?;
        let tls = typed.tls_ca.as_ref().map(|ca| Tls::read(ca, typed, target, servers)).transpose()?;
        Ok(Access { tls, user, token })
    }
}

impl Tls {
    fn read(
        ca: &Path,
        typed: &Credentials,
        target: Protocol,
        servers: &[(String, SocketAddr)],
    ) -> Result<Tls, String> {
        let own = typed.tls_cert.as_deref().zip(typed.tls_key.as_deref());
        let plain = quorate_tls::client(ca, own).map_err(|error| error.to_string())?;
        let mut config = ClientConfig::clone(&plain);
        config.alpn_protocols = match target {
            Protocol::Etcd => vec![b"h2".to_vec()],
            Protocol::Consul => vec![b"http/1.1".to_vec()],
            Protocol::Zk | Protocol::Native | Protocol::Dns => Vec::new(),
        };
        let name = |text: &str| {
            ServerName::try_from(text.to_string())
                .map_err(|error| format!("{text} as a name for TLS: {error}"))
        };
        let host = |text: &str| {
            let host = text.rsplit_once(':').map_or(text, |(host, _)| host);
            host.trim_start_matches('[').trim_end_matches(']').to_string()
        };
        let names = servers.iter().map(|(typed, address)| Ok((*address, name(&host(typed))?)));
        Ok(Tls {
            config: Arc::new(config),
            plain,
            names: names.collect::<Result<_, String>>()?,
            name: typed.tls_name.as_deref().map(name).transpose()?,
        })
    }

    pub fn name(&self, server: SocketAddr) -> ServerName<'static> {
        let known = self.names.iter().find(|(address, _)| *address == server).map(|(_, name)| name);
        self.name.as_ref().or(known).cloned().unwrap_or_else(|| ServerName::from(server.ip()))
    }

    pub fn session(&self, server: SocketAddr) -> io::Result<ClientConnection> {
        let mut session =
            ClientConnection::new(self.config.clone(), self.name(server)).map_err(io::Error::other)?;
        session.set_buffer_limit(None); // The operations that may be outstanding bound it.
        Ok(session)
    }
}

/// Prints no secrets, not even in a panic's message.
impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Access {{ tls: {}, user: {} }}",
            self.tls.is_some(),
            self.user.is_some() || self.token.is_some()
        )
    }
}
