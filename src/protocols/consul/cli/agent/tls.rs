//! Converts Consul's TLS settings: the certificate for HTTPS, and whether servers must authenticate
//! each other.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use quorate_tls::TlsOptions;
use serde_json::Value;

use super::values::parse_bool;

/// The TLS settings for one port, or the defaults for all ports. An omitted setting is empty or
/// `None`.
#[derive(Default)]
pub struct TlsSection {
    pub cert: String,
    pub key: String,
    pub ca: String,
    pub verify_incoming: Option<bool>,
    tls13_only: Option<bool>,
}

#[derive(Default)]
pub struct TlsSettings {
    pub defaults: TlsSection,
    pub https: TlsSection,
    /// The name of the first configuration key that has requested authentication or encryption
    /// between servers, if any.
    pub server_tls_setting: Option<&'static str>,
}

impl TlsSection {
    pub fn set_verify_incoming(&mut self, value: &Value) -> Result<()> {
        self.verify_incoming = Some(parse_bool(value)?);
        Ok(())
    }

    /// Sets the minimum TLS version. A minimum below 1.2 is treated as 1.2.
    pub fn set_min_version(&mut self, value: &Value) -> Result<()> {
        let version = value.as_str().context("is not a string")?;
        self.tls13_only = Some(match version {
            "TLSv1_3" | "tls13" => true,
            "TLS_AUTO" | "TLSv1_0" | "TLSv1_1" | "TLSv1_2" | "tls10" | "tls11" | "tls12" | "" => {
                false
            }
            _ => bail!("{version:?} is not a TLS version, such as TLSv1_3"),
        });
        Ok(())
    }
}

impl TlsSettings {
    pub fn require_server_tls(&mut self, name: &'static str, value: &Value) -> Result<()> {
        self.server_tls_setting = self.server_tls_setting.or(parse_bool(value)?.then_some(name));
        Ok(())
    }

    /// Whether HTTPS clients must present a certificate.
    pub fn verifies_clients(&self) -> bool {
        self.https.verify_incoming.or(self.defaults.verify_incoming).unwrap_or(false)
    }

    pub fn has_certificate(&self) -> bool {
        [&self.https, &self.defaults]
            .iter()
            .any(|section| !section.cert.is_empty() || !section.key.is_empty())
    }

    /// Returns the certificate files and options for HTTPS. The section `https` takes precedence
    /// over `defaults`.
    pub fn https_options(&self) -> Result<TlsOptions> {
        let file = |name, field: fn(&TlsSection) -> &String| {
            let path = [field(&self.https), field(&self.defaults)]
                .into_iter()
                .find(|file| !file.is_empty());
            path.map(PathBuf::from)
                .with_context(|| format!("ports.https: tls.defaults.{name} is missing"))
        };
        let cert = file("cert_file", |section| &section.cert)?;
        let key = file("key_file", |section| &section.key)?;
        let ca =
            self.verifies_clients().then(|| file("ca_file", |section| &section.ca)).transpose()?;
        let tls13_only = self.https.tls13_only.or(self.defaults.tls13_only).unwrap_or(false);
        Ok(TlsOptions { cert, key, ca, tls13_only, ..TlsOptions::default() })
    }
}
