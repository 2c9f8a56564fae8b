//! Random requests for Consul's HTTP API, generated from the server's route table.

mod templates;
mod values;

use quorate_base::Rng;
use quorate_consul::door::routes::{ROUTES, Route};
use serde_json::{Value, json};
use templates::{COMMON_PARAMS, RouteTemplate, TEMPLATES};

use crate::edits::Language;
use crate::responses::{ResponseReader, format_request, percent_encode_except};
use crate::{Account, Dictionary, RandomClient, ReceiveError, ResponseCounts};

/// The name of the call that `Dictionary::fails_at_end` affects.
pub const TXN_CALL: &str = "PUT /v1/txn";
const CREATE_TOKEN_CALL: &str = "PUT /v1/acl/token";
/// See `Dictionary::uses_own_token`.
const OWN_SECRET: &str = "5ec2e700-0000-4000-8000-000000000000";

/// A client of Consul's HTTP API. It sends its account's secret as the ACL token.
pub struct ConsulClient {
    account: Account,
    responses: ResponseReader,
}

impl ConsulClient {
    pub fn new(account: Account) -> ConsulClient {
        ConsulClient { account, responses: ResponseReader::default() }
    }
}

impl RandomClient for ConsulClient {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        self.responses = ResponseReader::default();
        Vec::new()
    }

    fn write_call(&mut self, rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) -> String {
        // `ROUTES` lists the most used routes first. Taking the smaller of two random indexes
        // favors those routes.
        let route_count = ROUTES.len() as u64;
        let index = rng.below(route_count).min(rng.below(2 * route_count));
        let Route { method, path, .. } = ROUTES[dict.call_index.unwrap_or(index as usize)];

        // If no template matches the route, use a random one.
        let fallback_template = rng.pick(TEMPLATES);
        let name = &path["/v1/".len()..];
        let route_template = TEMPLATES
            .iter()
            .find(|template| name.starts_with(template.prefix))
            .unwrap_or(fallback_template);

        let mut target = path.to_owned();
        if path.ends_with('/') {
            target += &escape(
                values::random_text(route_template.argument, rng, dict).trim_start_matches('/'),
            );
        }
        for (index, parameter) in
            random_parameters(method, route_template, rng, dict).iter().enumerate()
        {
            target.extend([if index == 0 { "?" } else { "&" }, parameter]);
        }

        let call = format!("{method} {path}");
        let has_body = matches!(method, "PUT" | "POST");
        let body = match has_body.then(|| values::random_value(route_template.body, rng, dict)) {
            None => String::new(),
            Some(Value::String(text)) => text,
            Some(mut json) => {
                extend_body(&call, dict, &mut json);
                dict.edits.apply(Language::Json, json.to_string())
            }
        };

        let mut headers = String::new();
        if !self.account.secret.is_empty() {
            let header = rng.pick(&["X-Consul-Token:", "Authorization: Bearer"]);
            let has_own_token = dict.uses_own_token && call != CREATE_TOKEN_CALL;
            let secret = if has_own_token { OWN_SECRET } else { self.account.secret.as_str() };
            headers = format!("{header} {secret}\r\n");
        }
        if dict.is_compressed {
            headers += "Accept-Encoding: gzip\r\n";
        }

        out.extend_from_slice(format_request(method, &target, &headers, &body).as_bytes());
        call
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        _: &mut Vec<u8>,
        decoded: &mut Vec<u8>,
    ) -> Result<(), ReceiveError> {
        self.responses.read(bytes, decoded)
    }

    fn response_counts(&self) -> ResponseCounts {
        self.responses.counts
    }

    fn call_names(&self) -> Vec<String> {
        ROUTES.iter().map(|Route { method, path, .. }| format!("{method} {path}")).collect()
    }
}

/// Adds what the dictionary's options ask for to the body of a call.
fn extend_body(call: &str, dict: &Dictionary, body: &mut Value) {
    match body {
        Value::Array(ops) if call == TXN_CALL && dict.fails_at_end => {
            ops.push(json!({"KV": {"Verb": "get", "Key": "missing"}}));
        }
        Value::Object(token) if call == CREATE_TOKEN_CALL && dict.uses_own_token => {
            token.insert("SecretID".into(), OWN_SECRET.into());

            // This policy lets the token make any call that its other rules do not deny.
            if let Value::Array(links) = token.entry("Policies").or_insert_with(|| json!([])) {
                links.push(json!({"Name": "global-management"}));
            }
        }
        _ => {}
    }
}

fn random_parameters(
    method: &str,
    route_template: &RouteTemplate,
    rng: &mut Rng,
    dict: &Dictionary,
) -> Vec<String> {
    let random_parameter = |choices: &[(&str, &str)], rng: &mut Rng, dict: &Dictionary| {
        let (name, template) = rng.pick(choices);
        format!("{name}={}", escape(&values::random_text(template, rng, dict)))
    };
    let mut parameters = Vec::new();
    // If `list_group` is set, the request should have only one long list. A request with a JSON
    // body gets that list in its body, so leave out the route's query parameters.
    if !route_template.parameters.is_empty()
        && (dict.list_group.is_none() || method == "GET" || !route_template.body.starts_with('@'))
    {
        parameters =
            dict.list(rng, 2, |rng, dict| random_parameter(route_template.parameters, rng, dict));
    }
    if rng.chance(0.3) {
        parameters.push(random_parameter(COMMON_PARAMS, rng, dict));
    }
    if method == "GET" && rng.chance(0.1) {
        parameters.push(format!("index={}&wait={}", dict.number(rng), rng.pick(&["20ms", "2s"])));
    }
    parameters
}

fn escape(text: &str) -> String {
    percent_encode_except(text.as_bytes(), b"/-_.:=()")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(call: &str, dict: &Dictionary) -> String {
        let account = Account { secret: "root".into(), ..Account::default() };
        let mut client = ConsulClient::new(account);
        let call_index = client.call_names().iter().position(|name| name == call);

        let mut out = Vec::new();
        client.write_call(&mut Rng::new(1), &Dictionary { call_index, ..dict.clone() }, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_failing_transaction_uses_the_created_token() {
        let dict = Dictionary { fails_at_end: true, uses_own_token: true, ..Dictionary::default() };
        let creation = request(CREATE_TOKEN_CALL, &dict);
        assert!(creation.contains(" root\r\n") && creation.contains(OWN_SECRET), "{creation}");

        let txn = request(TXN_CALL, &dict);
        assert!(txn.contains(OWN_SECRET) && txn.contains("missing"), "{txn}");
    }

    #[test]
    fn every_route_is_generated_and_every_placeholder_is_known() {
        let mut client = ConsulClient::new(Account::default());
        let mut rng = Rng::new(1);
        let mut missing_names = client.call_names();
        for _ in 0..10_000 {
            let name = client.write_call(&mut rng, &Dictionary::default(), &mut Vec::new());
            missing_names.retain(|other| *other != name);
        }
        assert_eq!(missing_names, [""; 0]);
    }
}
