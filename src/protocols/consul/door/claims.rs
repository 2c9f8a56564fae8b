//! Verifies a JSON Web Token against an auth method's configuration, and matches binding rules
//! against its claims.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_base::Nanos;
use quorate_base::meter::{Exhausted, Meter, Rate};
use quorate_base::work::TURN_BUDGET;
use quorate_codecs::jwt::{ALGORITHMS, Token, public_key};
use serde_json::{Value, json};

use crate::codecs::filter::FieldType::{Map as MapOf, StringList, Text};
use crate::codecs::filter::{Fields, Filter};
use crate::door::error::{ApiError, server_error};
use crate::door::identities::is_valid_identity;
use crate::door::json::JsonObject;
use crate::door::schema::{self, as_list, string_list, text};

/// The maximum number of public keys of an auth method. A login may have to try every key.
const KEYS_MAX: usize = 8;

/// The work of checking a signature with a large key.
const SIGNATURE_COST: usize = TURN_BUDGET;

/// The fields that a binding rule's selector can refer to.
const SELECTOR_FIELDS: &Fields = &[("value", MapOf(&Text)), ("list", MapOf(&StringList))];

/// Verifies tokens according to the `Config` of an auth method of the type `jwt`.
pub struct Verifier {
    keys: Vec<Vec<u8>>,
    algorithms: Vec<String>,
    issuer: String,
    audiences: Vec<String>,
    /// Maps each claim to the name by which binding rules refer to it.
    claim_mappings: JsonObject,
    list_claim_mappings: JsonObject,
    /// `ExpirationLeeway`, `NotBeforeLeeway` and `ClockSkewLeeway`, in seconds. The first two
    /// supply defaults for missing `exp` and `nbf` claims.
    leeways_s: [f64; 3],
}

fn parse_public_key(pem: &str) -> Option<Vec<u8>> {
    let (_, rest) = pem.split_once("-----BEGIN PUBLIC KEY-----")?;
    let base64_text: String = rest.split_once("-----END")?.0.split_whitespace().collect();
    public_key(&STANDARD.decode(base64_text).ok()?)
}

/// Formats a claim that is a string, a number or a boolean.
fn format_scalar(claim: &Value) -> Option<String> {
    claim
        .as_str()
        .map(Into::into)
        .or_else(|| (claim.is_number() || claim.is_boolean()).then(|| claim.to_string()))
}

impl Verifier {
    pub fn new(method: &JsonObject) -> Result<Verifier, String> {
        let config = schema::get(method, "Config").as_object().ok_or("Config is missing")?;
        let read_list = |name| {
            string_list(config, name)
                .map(|items| Vec::from_iter(items.into_iter().flatten().map(String::from)))
        };

        if !text(config, "JWKSURL")?.is_empty() || !text(config, "OIDCDiscoveryURL")?.is_empty() {
            return Err(
                "this server does not fetch keys; put them into JWTValidationPubKeys".into()
            );
        }
        let keys: Option<Vec<_>> =
            read_list("JWTValidationPubKeys")?.iter().map(|pem| parse_public_key(pem)).collect();
        let keys = keys.filter(|keys| (1..=KEYS_MAX).contains(&keys.len()));
        let keys = keys.ok_or(format!(
            "JWTValidationPubKeys must have 1 to {KEYS_MAX} keys in the form BEGIN PUBLIC KEY"
        ))?;

        let algorithms = Some(read_list("JWTSupportedAlgs")?)
            .filter(|items| !items.is_empty())
            .unwrap_or(vec!["RS256".into()]);
        if let Some(name) = algorithms
            .iter()
            .find(|name| !ALGORITHMS.iter().any(|(supported, _)| supported == name))
        {
            return Err(format!("Invalid supported algorithm: {name}"));
        }

        let read_mappings =
            |name| schema::get(config, name).as_object().cloned().unwrap_or_default();
        let read_leeway = |name, default| match schema::get(config, name) {
            value if format_scalar(value).is_some_and(|text| text.starts_with('-')) => Ok(0.0),
            value => {
                match schema::parse_duration(value).ok_or(format!("{name} is not a duration"))? {
                    Nanos(0) => Ok::<_, String>(default),
                    Nanos(nanos) => Ok(nanos as f64 / 1e9),
                }
            }
        };

        Ok(Verifier {
            keys,
            algorithms,
            issuer: text(config, "BoundIssuer")?.into(),
            audiences: read_list("BoundAudiences")?,
            claim_mappings: read_mappings("ClaimMappings"),
            list_claim_mappings: read_mappings("ListClaimMappings"),
            leeways_s: [
                read_leeway("ExpirationLeeway", 150.0)?,
                read_leeway("NotBeforeLeeway", 150.0)?,
                read_leeway("ClockSkewLeeway", 60.0)?,
            ],
        })
    }

    /// Verifies a token's signature and claims. Returns the claims under the names that the auth
    /// method maps them to.
    pub fn verify(&self, token: &str, now_ms: u64, meter: &Meter) -> Result<Value, ApiError> {
        // Each byte of the token may be a value of a claim that must be mapped.
        meter.try_charge(Rate::RECORD.cost(token.len()) + self.keys.len() * SIGNATURE_COST)?;

        let token = Token::parse(token.trim().as_bytes(), meter)
            .ok_or_else(|| server_error("error parsing token: it is not a JSON Web Token"))?;
        if !self.algorithms.contains(&token.algorithm)
            || !self.keys.iter().any(|key| token.is_signed_by(key))
        {
            return Err(server_error("no known key successfully validated the token signature"));
        }
        self.validate(&token.claims, now_ms as f64 / 1000.0)
            .map_err(|error| format!("error validating claims: {error}"))?;
        self.map_claims(&token.claims, meter)
    }

    fn validate(&self, claims: &Value, now_s: f64) -> Result<(), &'static str> {
        let [issued_at, not_before, expires_at] =
            ["iat", "nbf", "exp"].map(|name| claims[name].as_f64().filter(|time| *time != 0.0));
        let [expiry_leeway, not_before_leeway, skew] = self.leeways_s;
        let latest_time = issued_at.into_iter().chain(not_before).reduce(f64::max);
        let expires_at = expires_at
            .or(latest_time.map(|time| time + expiry_leeway))
            .ok_or("no issue time, notbefore, or expiration time encoded in token")?;
        let not_before = not_before.or(issued_at).unwrap_or(expires_at - not_before_leeway);
        let mut audiences = as_list(&claims["aud"]).iter().filter_map(Value::as_str).peekable();
        // If the token has an `aud` claim or the auth method has `BoundAudiences`, the two must
        // have an audience in common.
        let has_no_audience = self.audiences.is_empty() && audiences.peek().is_none();
        let is_bound_audience =
            |audience: &str| self.audiences.iter().any(|expected| expected == audience);
        if !self.issuer.is_empty() && claims["iss"] != self.issuer {
            Err("invalid issuer claim (iss)")
        } else if now_s + skew < not_before.max(issued_at.unwrap_or(0.0)) {
            Err("token not valid yet (nbf)")
        } else if now_s - skew > expires_at {
            Err("token is expired (exp)")
        } else if has_no_audience || audiences.any(is_bound_audience) {
            Ok(())
        } else {
            Err("aud claim does not match any bound audience")
        }
    }

    /// Applies the claim mappings. A mapping selects a claim by key or by JSON pointer. A missing
    /// claim maps to an empty value.
    fn map_claims(&self, claims: &Value, meter: &Meter) -> Result<Value, ApiError> {
        let find_claim = |name: &str| {
            if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) }
                .filter(|claim| !claim.is_null())
        };
        let conversion_error = |name: &str| format!("error converting claim '{name}' to string");

        // Many mappings can copy the same claim, because a pointer has several spellings.
        let mut memory_bytes = 0;
        let mut charge_copy = |text: &str| {
            memory_bytes += 2 * size_of::<Value>() + text.len();
            meter.check_memory(memory_bytes)?;
            meter.try_charge(Rate::RECORD.cost(1) + Rate::SCAN.cost(text.len()))
        };

        let mut mapped_claims = json!({"value": {}, "list": {}});
        for (name, target) in &self.claim_mappings {
            let value = find_claim(name)
                .map_or(Some(String::new()), format_scalar)
                .ok_or_else(|| conversion_error(name))?;
            charge_copy(&value)?;
            mapped_claims["value"][target.as_str().unwrap_or_default()] = value.into();
        }
        for (name, target) in &self.list_claim_mappings {
            let items: Option<Vec<String>> =
                find_claim(name).into_iter().flat_map(as_list).map(format_scalar).collect();
            let items = items.ok_or_else(|| conversion_error(name))?;
            items.iter().map(String::as_str).try_for_each(&mut charge_copy)?;
            mapped_claims["list"][target.as_str().unwrap_or_default()] = items.into();
        }
        Ok(mapped_claims)
    }
}

/// A rule that grants a role, a service identity or a node identity to logins whose claims match
/// its selector.
pub struct BindingRule<'a> {
    selector: Option<Filter>,
    /// `service`, `node` or `role`.
    pub kind: &'a str,
    name: &'a str,
}

impl<'a> BindingRule<'a> {
    pub fn new(rule: &'a JsonObject, meter: &Meter) -> Result<BindingRule<'a>, ApiError> {
        let selector = text(rule, "Selector")?;
        let kind = text(rule, "BindType")?;
        let name = text(rule, "BindName")?;
        let selector = (!selector.is_empty())
            .then(|| Filter::new(selector, SELECTOR_FIELDS, meter))
            .transpose()?;
        let selector =
            selector.transpose().map_err(|error| format!("Selector is invalid: {error}"))?;
        match kind {
            _ if name.is_empty() => Err(server_error("no BindName is set")),
            "service" | "node" | "role" => Ok(BindingRule { selector, kind, name }),
            other => Err(format!("unknown BindType {other:?}").into()),
        }
    }

    /// Checks that `BindName` refers only to claims that the auth method maps, and that it expands
    /// to a valid name.
    pub fn validate(&self, verifier: &Verifier) -> Result<(), String> {
        let targets = verifier.claim_mappings.values().filter_map(Value::as_str);
        let values: JsonObject = targets.map(|target| (target.into(), "fake".into())).collect();
        self.render_name(&json!({ "value": values })).map(drop)
    }

    pub fn matches(&self, mapped_claims: &Value, meter: &Meter) -> Result<bool, Exhausted> {
        self.selector.as_ref().map_or(Ok(true), |selector| selector.matches(mapped_claims, meter))
    }

    /// Expands each `${value.NAME}` in `BindName`. As in Consul, the values are converted to lower
    /// case.
    pub fn render_name(&self, mapped_claims: &Value) -> Result<String, String> {
        let mut parts = self.name.split("${");
        let mut name = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let substitution = part.split_once('}').and_then(|(variable, rest)| {
                Some((
                    mapped_claims["value"]
                        .get(variable.trim().strip_prefix("value.")?)?
                        .as_str()?,
                    rest,
                ))
            });
            let (value, rest) = substitution
                .ok_or("invalid BindName: it may refer only to ${value.NAME} of ClaimMappings")?;
            name.extend([&value.to_ascii_lowercase(), rest]);
            if name.len() > 256 {
                break;
            }
        }

        if !is_valid_identity(&if self.kind == "role" {
            name.to_ascii_lowercase()
        } else {
            name.clone()
        }) {
            return Err(format!(
                "invalid BindName: {name:?} is not a valid name of a {}",
                self.kind
            ));
        }
        Ok(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_mappings_of_one_claim_exhaust_the_meter() {
        let spelling = |number: u32| format!("/{number:08b}").replace('0', "~").replace('1', "~0");
        let mappings = (0..256).map(|number| (spelling(number), Value::from(number.to_string())));
        let verifier = Verifier {
            keys: Vec::new(),
            algorithms: Vec::new(),
            issuer: String::new(),
            audiences: Vec::new(),
            claim_mappings: JsonObject::new(),
            list_claim_mappings: mappings.collect(),
            leeways_s: [0.0; 3],
        };

        let items = vec![0; 2000];
        let claims = json!({"~~~~~~~~": items});
        let error = verifier.map_claims(&claims, &Meter::for_turn(0)).unwrap_err();
        assert!(error.exhaustion().is_some());
    }
}
