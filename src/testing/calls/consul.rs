//! Random requests for Consul's HTTP API, generated from the server's route table.

mod templates;
mod values;

use quorate_base::Rng;
use quorate_consul::door::routes::{ROUTES, Route};
use serde_json::Value;
use templates::{COMMON_PARAMS, RouteTemplate, TEMPLATES};

use crate::edits::Language;
use crate::responses::{ResponseReader, format_request, percent_encode_except};
use crate::{Account, Dictionary, RandomClient, ReceiveError, ResponseCounts};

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

        let has_body = matches!(method, "PUT" | "POST");
        let body = match has_body.then(|| values::random_value(route_template.body, rng, dict)) {
            None => String::new(),
            Some(Value::String(text)) => text,
            Some(json) => dict.edits.apply(Language::Json, json.to_string()),
        };

        let mut headers = String::new();
        if !self.account.secret.is_empty() {
            let header = rng.pick(&["X-Consul-Token:", "Authorization: Bearer"]);
            headers = format!("{header} {}\r\n", self.account.secret);
        }
        if dict.is_compressed {
            headers += "Accept-Encoding: gzip\r\n";
        }

        out.extend_from_slice(format_request(method, &target, &headers, &body).as_bytes());
        format!("{method} {path}")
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
