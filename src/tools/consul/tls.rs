//! Converts Consul's keys about TLS: the certificate for HTTPS, and whether servers must authenticate each other.

use std::path::PathBuf;

use quorate_tls::Paths;
use serde_json::Value;

use super::settings::{switch, text};

/// The keys for one port, or the defaults for all ports. Empty or `None`: left out.
#[derive(Default)]
pub struct Part {
    pub cert: String,
    pub key: String,
    pub ca: String,
    pub verifies: Option<bool>,
    is_strict: Option<bool>,
}

#[derive(Default)]
pub struct Tls {
    pub usual: Part,
    pub https: Part,
    /// The name of a key that requires authentication or encryption between servers, if there is one.
    pub guards_servers: Option<&'static str>,
}

impl Part {
    pub fn verify(&mut self, value: &Value) -> Result<(), String> {
        let mut verifies = false;
        switch(value, &mut verifies)?;
        self.verifies = Some(verifies);
        Ok(())
    }

    /// Versions below TLS 1.2 are never accepted.
    pub fn least(&mut self, value: &Value) -> Result<(), String> {
        let mut least = String::new();
        text(value, &mut least)?;
        self.is_strict = Some(match &*least {
            "TLSv1_3" | "tls13" => true,
            "TLS_AUTO" | "TLSv1_0" | "TLSv1_1" | "TLSv1_2" | "tls10" | "tls11" | "tls12" | "" => false,
            _ => return Err(format!("{least:?} is not a TLS version, such as TLSv1_3")),
        });
        Ok(())
    }
}

impl Tls {
    pub fn guard_servers(&mut self, name: &'static str, value: &Value) -> Result<(), String> {
        let mut is_on = false;
        switch(value, &mut is_on)?;
        self.guards_servers = self.guards_servers.or(is_on.then_some(name));
        Ok(())
    }

    /// Whether clients of HTTPS must show a certificate.
    pub fn verifies_clients(&self) -> bool {
        self.https.verifies.or(self.usual.verifies).unwrap_or(false)
    }

    pub fn has_certificate(&self) -> bool {
        [&self.https, &self.usual].iter().any(|part| !part.cert.is_empty() || !part.key.is_empty())
    }

    /// The certificate files for HTTPS.
    pub fn paths(&self) -> Result<Paths, String> {
        let file = |name, of: fn(&Part) -> &String| {
            let found = [of(&self.https), of(&self.usual)].into_iter().find(|file| !file.is_empty());
            found.map(PathBuf::from).ok_or_else(|| format!("ports.https: tls.defaults.{name} is missing"))
        };
        let (cert, key) = (file("cert_file", |part| &part.cert)?, file("key_file", |part| &part.key)?);
        let ca = self.verifies_clients().then(|| file("ca_file", |part| &part.ca)).transpose()?;
        let is_strict = self.https.is_strict.or(self.usual.is_strict).unwrap_or(false);
        Ok(Paths { cert, key, ca, is_strict, ..Paths::default() })
    }
}
