//! TLS and authentication settings of the clients. Secrets are never written to result files.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use clap::Args;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};
use serde::{Deserialize, Serialize};

use crate::types::Protocol;

/// Flags for TLS and authentication.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
pub struct Credentials {
    /// Use TLS, and verify the servers against these CA certificates (PEM)
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// The client's certificate (PEM)
    #[arg(long, value_name = "FILE", requires_all = ["tls_key", "tls_ca"])]
    pub tls_cert: Option<PathBuf>,
    /// The client's private key (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// Name that the servers' certificates must have [default: the host as given]
    #[arg(long, value_name = "NAME", requires = "tls_ca")]
    pub tls_name: Option<String>,
    /// Credentials for etcd, or for zk digest authentication, where the keys are restricted to this
    /// user. Defaults to $LOADGEN_USER
    #[arg(long, value_name = "NAME:PASSWORD")]
    pub user: Option<String>,
    /// The ACL token for consul. Defaults to $LOADGEN_TOKEN
    #[arg(long, value_name = "TOKEN")]
    pub token: Option<String>,
}

impl Credentials {
    /// The value of `--user`, or that of its variable if `target` has users.
    fn user_for(&self, target: Protocol) -> Option<String> {
        let has_users = matches!(target, Protocol::Zk | Protocol::Etcd);
        self.user.clone().or_else(|| env_var("LOADGEN_USER").filter(|_| has_users))
    }

    /// The value of `--token`, or that of its variable if `target` has tokens.
    fn token_for(&self, target: Protocol) -> Option<String> {
        let has_tokens = target == Protocol::Consul;
        self.token.clone().or_else(|| env_var("LOADGEN_TOKEN").filter(|_| has_tokens))
    }
}

fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn split_user(user: &str) -> Result<(String, String)> {
    let (name, password) = user.split_once(':').context("--user must be NAME:PASSWORD")?;
    Ok((name.into(), password.into()))
}

#[derive(Clone, Default)]
pub struct SecurityConfig {
    pub tls: Option<TlsConfig>,
    /// The user name and password for etcd or for ZooKeeper's digest authentication.
    pub user: Option<(String, String)>,
    /// Consul's ACL token.
    pub token: Option<String>,
}

#[derive(Clone)]
pub struct TlsConfig {
    config: Arc<ClientConfig>,
    /// The same configuration without ALPN, for the status requests that find the leader.
    pub no_alpn_config: Arc<ClientConfig>,
    /// The expected certificate name of each server. An unlisted server is verified against its IP
    /// address.
    server_names: Vec<(SocketAddr, ServerName<'static>)>,
    /// The value of `--tls-name`, which replaces all of `server_names`.
    name_override: Option<ServerName<'static>>,
}

impl SecurityConfig {
    pub fn login(&self) -> loadgen_trace::Login {
        loadgen_trace::Login { user: self.user.clone(), token: self.token.clone() }
    }

    /// Builds the configuration from flags and environment variables. `servers` pairs each name
    /// from the command line with its resolved address.
    pub fn load(
        args: &Credentials,
        target: Protocol,
        servers: &[(String, SocketAddr)],
    ) -> Result<SecurityConfig> {
        let user = args.user_for(target);
        let token = args.token_for(target);
        match target {
            Protocol::Zk | Protocol::Etcd => {}
            _ if user.is_none() => {}
            Protocol::Consul => bail!("--user is for zk and etcd; Consul takes --token"),
            _ => bail!("--user is for zk and etcd; native clients authenticate with --tls-cert"),
        }
        if token.is_some() && target != Protocol::Consul {
            bail!("--token is only for Consul; zk and etcd take --user NAME:PASSWORD");
        }

        let user = user.as_deref().map(split_user).transpose()?;
        let tls = args.tls_ca.as_ref().map(|ca| TlsConfig::load(ca, args, target, servers));
        Ok(SecurityConfig { tls: tls.transpose()?, user, token })
    }
}

impl TlsConfig {
    fn load(
        ca: &Path,
        args: &Credentials,
        target: Protocol,
        servers: &[(String, SocketAddr)],
    ) -> Result<TlsConfig> {
        let client_cert = args.tls_cert.as_deref().zip(args.tls_key.as_deref());
        let no_alpn_config = quorate_tls::client_config(ca, client_cert)?;
        let mut config = ClientConfig::clone(&no_alpn_config);
        config.alpn_protocols = match target {
            Protocol::Etcd => vec![b"h2".to_vec()],
            Protocol::Consul => vec![b"http/1.1".to_vec()],
            _ => Vec::new(),
        };

        let parse_name = |text: &str| {
            ServerName::try_from(text.to_string())
                .with_context(|| format!("{text} is not a valid TLS server name"))
        };
        let host_of = |text: &str| {
            let host = text.rsplit_once(':').map_or(text, |(host, _)| host);
            host.trim_start_matches('[').trim_end_matches(']').to_string()
        };
        let server_names =
            servers.iter().map(|(server, address)| Ok((*address, parse_name(&host_of(server))?)));

        Ok(TlsConfig {
            config: Arc::new(config),
            no_alpn_config,
            server_names: server_names.collect::<Result<_>>()?,
            name_override: args.tls_name.as_deref().map(parse_name).transpose()?,
        })
    }

    pub fn server_name(&self, server: SocketAddr) -> ServerName<'static> {
        let listed_name =
            self.server_names.iter().find(|(address, _)| *address == server).map(|(_, name)| name);
        let name = self.name_override.as_ref().or(listed_name);
        name.cloned().unwrap_or_else(|| ServerName::from(server.ip()))
    }

    /// The same configuration, but it offers only this protocol, or none.
    pub fn with_alpn(&self, protocol: Option<&[u8]>) -> TlsConfig {
        let mut config = ClientConfig::clone(&self.config);
        config.alpn_protocols = Vec::from_iter(protocol.map(<[u8]>::to_vec));
        TlsConfig { config: Arc::new(config), ..self.clone() }
    }

    pub fn new_session(&self, server: SocketAddr) -> io::Result<ClientConnection> {
        let mut session = ClientConnection::new(self.config.clone(), self.server_name(server))
            .map_err(io::Error::other)?;
        // The limit on outstanding operations already bounds the buffer.
        session.set_buffer_limit(None);
        Ok(session)
    }
}

/// Omits all secrets, so that they cannot appear in a panic message.
impl fmt::Debug for SecurityConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_user = self.user.is_some() || self.token.is_some();
        write!(f, "SecurityConfig {{ tls: {}, user: {has_user} }}", self.tls.is_some())
    }
}
