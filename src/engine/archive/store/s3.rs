//! An archive in an S3 bucket. `rusty_s3` signs the requests, and `ureq` sends them.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::{Agent, Body, http};

use super::Store;
use crate::envelope::OBJECT_BYTES_MAX;
use crate::prefetch;

/// How long a signature is valid. It also covers the difference of the clocks.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(900);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The pauses before a request is repeated after an error of the network or of the server.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(500)];

pub struct S3 {
    agent: Agent,
    bucket: Bucket,
    credentials: Credentials,
    prefix: String,
}

struct Response {
    status: u16,
    body: Vec<u8>,
}

/// The first of these variables that is set and not empty.
fn variable(names: &[&str]) -> Option<String> {
    names.iter().find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
}

impl S3 {
    pub fn from_environment(name: &str, prefix: &str) -> Result<S3> {
        let credentials = Credentials::from_env()
            .context("an S3 archive needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")?;
        let region = variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or("us-east-1".into());

        // Amazon's certificates do not cover a bucket with a dot in its name.
        let amazon_style = if name.contains('.') { UrlStyle::Path } else { UrlStyle::VirtualHost };
        let (endpoint, style) = match variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]) {
            Some(endpoint) => (endpoint, UrlStyle::Path),
            None => (format!("https://s3.{region}.amazonaws.com"), amazon_style),
        };
        let bucket = endpoint
            .parse()
            .ok()
            .and_then(|url| Bucket::new(url, style, name.to_owned(), region).ok())
            .with_context(|| format!("{endpoint} is no HTTP URL; check AWS_ENDPOINT_URL"))?;

        let agent = new_agent(bucket.base_url().scheme() == "https")?;
        Ok(S3 { agent, bucket, credentials, prefix: prefix.into() })
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn error_context(&self, action: &str, key: &str) -> String {
        format!("cannot {action} s3://{}/{key}", self.bucket.name())
    }

    /// Sends a request. Repeats it if the network or the server fails.
    fn send(
        &self,
        request: impl Fn() -> Result<http::Response<Body>, ureq::Error>,
    ) -> Result<Response> {
        let attempt = || {
            let mut response = request()?;
            let reader = response.body_mut().with_config().limit(OBJECT_BYTES_MAX as u64);
            let body = reader.read_to_vec()?;
            Ok::<_, ureq::Error>(Response { status: response.status().as_u16(), body })
        };

        for delay in RETRY_DELAYS {
            match attempt() {
                Ok(response) if response.status < 500 => return Ok(response),
                _ => std::thread::sleep(delay),
            }
        }

        let server = self.bucket.base_url().origin().ascii_serialization();
        attempt().map_err(|error| {
            anyhow!("{server}: {error}; check the server, AWS_ENDPOINT_URL and AWS_CA_BUNDLE")
        })
    }
}

impl Store for S3 {
    fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let key = self.key(name);
        let url = self.bucket.get_object(Some(&self.credentials), &key).sign(SIGNATURE_LIFETIME);

        let result = self.send(|| self.agent.get(url.as_str()).call()).and_then(|response| {
            match response.status {
                200 => Ok(Some(response.body)),
                404 if response.field("Code") == Some("NoSuchKey") => Ok(None),
                _ => Err(response.error()),
            }
        });
        result.with_context(|| self.error_context("read", &key))
    }

    fn create(&self, name: &str, bytes: &[u8]) -> Result<bool> {
        let key = self.key(name);
        let mut action = self.bucket.put_object(Some(&self.credentials), &key);
        action.headers_mut().insert("if-none-match", "*");
        let url = action.sign(SIGNATURE_LIFETIME);

        let request = || self.agent.put(url.as_str()).header("if-none-match", "*").send(bytes);
        let result = self.send(request).and_then(|response| match response.status {
            200 => Ok(true),
            412 => Ok(false),
            _ => bail!("{}, and whether the bucket is full", response.error()),
        });
        result.with_context(|| self.error_context("write", &key))
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<String>> {
        let prefix = self.key(&format!("{folder}/"));
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        action.with_prefix(prefix.clone());
        if !after.is_empty() {
            action.with_start_after(format!("{prefix}{after}"));
        }

        let mut names = Vec::new();
        loop {
            let url = action.sign(SIGNATURE_LIFETIME);
            let page = self
                .send(|| self.agent.get(url.as_str()).call())
                .and_then(|response| match response.status {
                    200 => Ok(ListObjectsV2::parse_response(str::from_utf8(&response.body)?)?),
                    _ => Err(response.error()),
                })
                .with_context(|| self.error_context("list", &prefix))?;

            let keys = page.contents.iter().filter_map(|object| object.key.strip_prefix(&prefix));
            names.extend(keys.filter(|name| *name > after).map(str::to_owned));
            let Some(token) = page.next_continuation_token else { break };
            action.with_continuation_token(token);
        }

        names.sort_unstable();
        Ok(names)
    }

    fn delete(&self, name: &str) -> Result<()> {
        let key = self.key(name);
        let url = self.bucket.delete_object(Some(&self.credentials), &key).sign(SIGNATURE_LIFETIME);

        let result = self.send(|| self.agent.delete(url.as_str()).call()).and_then(|response| {
            matches!(response.status, 200 | 204 | 404).then_some(()).ok_or_else(|| response.error())
        });
        result.with_context(|| self.error_context("remove", &key))
    }
}

impl Response {
    /// The text of an element in an error's XML.
    fn field(&self, name: &str) -> Option<&str> {
        let (_, rest) = str::from_utf8(&self.body).ok()?.split_once(&format!("<{name}>"))?;
        rest.split('<').next()
    }

    fn error(&self) -> anyhow::Error {
        let code = self.field("Code").unwrap_or("without a code");
        let message: String = self.field("Message").unwrap_or_default().chars().take(200).collect();
        let advice = match code {
            "NoSuchBucket" => "the bucket's name",
            "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" => "the credentials",
            "AccessDenied" => "the credentials and the bucket's policy",
            _ if self.status >= 500 => "the server's log",
            _ => "AWS_REGION and AWS_ENDPOINT_URL",
        };
        anyhow!("the server responds {} {code} {message:?}; check {advice}", self.status)
    }
}

fn new_agent(uses_tls: bool) -> Result<Agent> {
    let mut config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .max_idle_connections_per_host(prefetch::DEPTH)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_per_read(Some(STALL_TIMEOUT))
        .timeout_per_write(Some(STALL_TIMEOUT))
        .timeout_global(Some(REQUEST_TIMEOUT))
        .user_agent("quorate");
    if uses_tls {
        config = config.tls_config(tls_config()?);
    }
    Ok(config.build().into())
}

fn tls_config() -> Result<TlsConfig> {
    let path = variable(&["AWS_CA_BUNDLE", "SSL_CERT_FILE"])
        .map(PathBuf::from)
        .or_else(|| quorate_tls::system_ca_file().map(PathBuf::from))
        .context("this system has no list of certificate authorities; set AWS_CA_BUNDLE")?;
    let pem = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;

    let certificates = Vec::from_iter(parse_pem(&pem).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    }));
    Ok(TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(&certificates))
        .unversioned_rustls_crypto_provider(quorate_tls::provider())
        .build())
}
