//! Verifies a JSON Web Token as an auth method prescribes, and matches binding rules against its claims.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_base::Nanos;
use quorate_door::jwt::{ALGORITHMS, Token, public_key};
use quorate_wire::filter::Shape::{Map as MapOf, Text, Texts};
use quorate_wire::filter::{Fields, Filter};
use serde_json::{Map, Value, json};

use crate::identities::is_identity;
use crate::shapes::{self, text, texts};

/// A login may try each key, so their number is limited.
const KEYS_MAX: usize = 8;

/// What a selector can refer to.
const MAPPED: &Fields = &[("value", MapOf(&Text)), ("list", MapOf(&Texts))];

/// The `Config` of an auth method of the type `jwt`.
pub struct Verifier {
    keys: Vec<Vec<u8>>,
    algorithms: Vec<String>,
    issuer: String,
    audiences: Vec<String>,
    /// Each claim with the name that it gets.
    values: Map<String, Value>,
    lists: Map<String, Value>,
    /// In seconds: the assumed lifetime after and before the issue of a token that states none, and the tolerated clock skew.
    leeways: [f64; 3],
}

fn key_of(pem: &str) -> Option<Vec<u8>> {
    let (_, rest) = pem.split_once("-----BEGIN PUBLIC KEY-----")?;
    let digits: String = rest.split_once("-----END")?.0.split_whitespace().collect();
    public_key(&STANDARD.decode(digits).ok()?)
}

/// Formats a claim that is a string, a number or a boolean.
fn scalar(claim: &Value) -> Option<String> {
    claim
        .as_str()
        .map(Into::into)
        .or_else(|| (claim.is_number() || claim.is_boolean()).then(|| claim.to_string()))
}

impl Verifier {
    pub fn new(method: &Map<String, Value>) -> Result<Verifier, String> {
        let config = shapes::get(method, "Config").as_object().ok_or("Config is missing")?;
        let list = |name| {
            texts(config, name).map(|all| all.into_iter().flatten().map(str::to_owned).collect::<Vec<_>>())
        };
        if !text(config, "JWKSURL")?.is_empty() || !text(config, "OIDCDiscoveryURL")?.is_empty() {
            return Err("this server does not fetch keys; put them into JWTValidationPubKeys".into());
        }
        let keys: Option<Vec<_>> = list("JWTValidationPubKeys")?.iter().map(|pem| key_of(pem)).collect();
        let keys = keys.filter(|keys| (1..=KEYS_MAX).contains(&keys.len()));
        let keys = keys.ok_or(format!(
            "JWTValidationPubKeys must have 1 to {KEYS_MAX} keys in the form BEGIN PUBLIC KEY"
        ))?;
        let algorithms =
            Some(list("JWTSupportedAlgs")?).filter(|all| !all.is_empty()).unwrap_or(vec!["RS256".into()]);
        if let Some(name) = algorithms.iter().find(|name| !ALGORITHMS.iter().any(|(known, _)| known == name))
        {
            return Err(format!("Invalid supported algorithm: {name}"));
        }
        let mappings = |name| shapes::get(config, name).as_object().cloned().unwrap_or_default();
        let leeway = |name, usual| match shapes::get(config, name) {
            value if scalar(value).is_some_and(|text| text.starts_with('-')) => Ok(0.0),
            value => match shapes::nanos(value).ok_or(format!("{name} is not a duration"))? {
                Nanos(0) => Ok::<_, String>(usual),
                Nanos(nanos) => Ok(nanos as f64 / 1e9),
            },
        };
        Ok(Verifier {
            keys,
            algorithms,
            issuer: text(config, "BoundIssuer")?.into(),
            audiences: list("BoundAudiences")?,
            values: mappings("ClaimMappings"),
            lists: mappings("ListClaimMappings"),
            leeways: [
                leeway("ExpirationLeeway", 150.0)?,
                leeway("NotBeforeLeeway", 150.0)?,
                leeway("ClockSkewLeeway", 60.0)?,
            ],
        })
    }

    /// Returns the mapped claims of a valid token.
    pub fn verify(&self, token: &str, now_ms: u64) -> Result<Value, String> {
        let token =
            Token::parse(token.trim().as_bytes()).ok_or("error parsing token: it is not a JSON Web Token")?;
        if !self.algorithms.contains(&token.algorithm) || !self.keys.iter().any(|key| token.is_signed_by(key))
        {
            return Err("no known key successfully validated the token signature".into());
        }
        self.validate(&token.claims, now_ms as f64 / 1000.0)
            .map_err(|why| format!("error validating claims: {why}"))?;
        self.map(&token.claims)
    }

    fn validate(&self, claims: &Value, now: f64) -> Result<(), &'static str> {
        let [issued, from, until] =
            ["iat", "nbf", "exp"].map(|name| claims[name].as_f64().filter(|at| *at != 0.0));
        let [after, before, skew] = self.leeways;
        let latest = issued.into_iter().chain(from).reduce(f64::max);
        let until = until
            .or(latest.map(|at| at + after))
            .ok_or("no issue time, notbefore, or expiration time encoded in token")?;
        let from = from.or(issued).unwrap_or(until - before);
        let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
        let mut audiences = audiences.iter().filter_map(Value::as_str).peekable();
        // A token for an audience is valid only where that audience is expected.
        let is_for_all = self.audiences.is_empty() && audiences.peek().is_none();
        match () {
            () if !self.issuer.is_empty() && claims["iss"] != self.issuer => {
                Err("invalid issuer claim (iss)")
            }
            () if now + skew < from.max(issued.unwrap_or(0.0)) => Err("token not valid yet (nbf)"),
            () if now - skew > until => Err("token is expired (exp)"),
            () if is_for_all || audiences.any(|one| self.audiences.iter().any(|bound| bound == one)) => {
                Ok(())
            }
            () => Err("aud claim does not match any bound audience"),
        }
    }

    /// A claim is named by its key or by a JSON pointer. A missing one is empty.
    fn map(&self, claims: &Value) -> Result<Value, String> {
        let find = |name: &str| {
            if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) }
                .filter(|found| !found.is_null())
        };
        let wrong = |name: &str| format!("error converting claim '{name}' to string");
        let mut mapped = json!({"value": {}, "list": {}});
        for (name, to) in &self.values {
            let value = find(name).map_or(Some(String::new()), scalar).ok_or_else(|| wrong(name))?;
            mapped["value"][to.as_str().unwrap_or_default()] = value.into();
        }
        for (name, to) in &self.lists {
            let all = find(name)
                .map_or(&[][..], |found| found.as_array().map_or(std::slice::from_ref(found), Vec::as_slice));
            let all: Vec<String> =
                all.iter().map(scalar).collect::<Option<_>>().ok_or_else(|| wrong(name))?;
            mapped["list"][to.as_str().unwrap_or_default()] = all.into();
        }
        Ok(mapped)
    }
}

/// A binding rule.
pub struct Binding<'a> {
    selector: Option<Filter>,
    /// `service`, `node` or `role`.
    pub kind: &'a str,
    name: &'a str,
}

impl<'a> Binding<'a> {
    pub fn new(rule: &'a Map<String, Value>) -> Result<Binding<'a>, String> {
        let (selector, kind, name) =
            (text(rule, "Selector")?, text(rule, "BindType")?, text(rule, "BindName")?);
        let selector = (!selector.is_empty()).then(|| Filter::new(selector, MAPPED)).transpose();
        let selector = selector.map_err(|why| format!("Selector is invalid: {why}"))?;
        match kind {
            _ if name.is_empty() => Err("no BindName is set".into()),
            "service" | "node" | "role" => Ok(Binding { selector, kind, name }),
            other => Err(format!("unknown BindType {other:?}")),
        }
    }

    /// Checks that the name refers only to claims that the method maps.
    pub fn check(&self, verifier: &Verifier) -> Result<(), String> {
        let values: Map<_, _> =
            verifier.values.values().filter_map(|to| Some((to.as_str()?.into(), "fake".into()))).collect();
        self.name(&json!({ "value": values })).map(drop)
    }

    pub fn selects(&self, mapped: &Value) -> bool {
        self.selector.as_ref().is_none_or(|selector| selector.fits(mapped))
    }

    /// Fills in each `${value.NAME}`, in lower case as in Consul.
    pub fn name(&self, mapped: &Value) -> Result<String, String> {
        let mut parts = self.name.split("${");
        let mut name = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let filled = part.split_once('}').and_then(|(variable, rest)| {
                Some((mapped["value"].get(variable.trim().strip_prefix("value.")?)?.as_str()?, rest))
            });
            let (value, rest) =
                filled.ok_or("invalid BindName: it may refer only to ${value.NAME} of ClaimMappings")?;
            name.extend([&value.to_ascii_lowercase(), rest]);
            if name.len() > 256 {
                break;
            }
        }
        let is_valid =
            is_identity(&if self.kind == "role" { name.to_ascii_lowercase() } else { name.clone() });
        if is_valid {
            Ok(name)
        } else {
            Err(format!("invalid BindName: {name:?} is not a valid name of a {}", self.kind))
        }
    }
}
