//! Random requests of Consul's HTTP API, drawn from the server's table of routes.

mod forms;
mod values;

use std::io::Write;

use quorate_base::Rng;
use quorate_doors::consul::routes::{ROUTES, Route};
use serde_json::Value;

use crate::responses::Responses;
use crate::{Account, Answers, RandomClient, Words};
use forms::{COMMON, FORMS, Form};

/// A client that sends its account's secret as its token.
pub struct Consul {
    account: Account,
    responses: Responses,
}

impl Consul {
    pub fn new(account: Account) -> Consul {
        Consul { account, responses: Responses::default() }
    }
}

impl RandomClient for Consul {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        self.responses = Responses::default();
        Vec::new()
    }

    fn is_ready(&self) -> bool {
        true
    }

    fn call(&mut self, rng: &mut Rng, words: &Words, out: &mut Vec<u8>) -> String {
        // The table has the most used routes first, and the smaller of two draws prefers them.
        let count = ROUTES.len() as u64;
        let nth = rng.below(count).min(rng.below(2 * count));
        let Route { method, path, .. } = ROUTES[words.call.unwrap_or(nth as usize)];
        // A route without a form borrows a random one.
        let other = rng.pick(FORMS);
        let form = FORMS.iter().find(|form| path["/v1/".len()..].starts_with(form.prefix)).unwrap_or(other);
        let mut target = path.to_owned();
        if path.ends_with('/') {
            target += &escaped(values::text(form.argument, rng, words).trim_start_matches('/'));
        }
        for (nth, parameter) in parameters(method, form, rng, words).iter().enumerate() {
            target.extend([if nth == 0 { "?" } else { "&" }, parameter]);
        }
        let body = match matches!(method, "PUT" | "POST").then(|| values::value(form.body, rng, words)) {
            None => String::new(),
            Some(Value::String(text)) => text,
            Some(json) => json.to_string(),
        };
        let _ = write!(out, "{method} {target} HTTP/1.1\r\nHost: localhost\r\n");
        if !self.account.secret.is_empty() {
            let header = rng.pick(&["X-Consul-Token:", "Authorization: Bearer"]);
            let _ = write!(out, "{header} {}\r\n", self.account.secret);
        }
        if words.is_compressed {
            out.extend_from_slice(b"Accept-Encoding: gzip\r\n");
        }
        let _ = write!(out, "Content-Length: {}\r\n\r\n{body}", body.len());
        format!("{method} {path}")
    }

    fn hear(&mut self, bytes: &[u8], _: &mut Vec<u8>, told: &mut Vec<u8>) -> Result<(), String> {
        self.responses.read(bytes, told)
    }

    fn answers(&self) -> Answers {
        self.responses.answers
    }

    fn names(&self) -> Vec<String> {
        ROUTES.iter().map(|Route { method, path, .. }| format!("{method} {path}")).collect()
    }
}

fn parameters(method: &str, form: &Form, rng: &mut Rng, words: &Words) -> Vec<String> {
    let draw = |from: &[(&str, &str)], rng: &mut Rng, words: &Words| {
        let (name, template) = rng.pick(from);
        format!("{name}={}", escaped(&values::text(template, rng, words)))
    };
    let mut all = Vec::new();
    // A request with only one long list has it in its body.
    if !form.parameters.is_empty()
        && (words.list_group.is_none() || method == "GET" || !form.body.starts_with('@'))
    {
        all = words.list(rng, 2, |rng, words| draw(form.parameters, rng, words));
    }
    if rng.chance(0.3) {
        all.push(draw(COMMON, rng, words));
    }
    if method == "GET" && rng.chance(0.1) {
        all.push(format!("index={}&wait={}", words.number(rng), rng.pick(&["20ms", "2s"])));
    }
    all
}

fn escaped(text: &str) -> String {
    let digit = |value: u8| char::from(b"0123456789ABCDEF"[usize::from(value)]);
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte.is_ascii_alphanumeric() || b"/-_.:=()".contains(&byte) {
            true => out.push(byte.into()),
            false => out.extend(['%', digit(byte >> 4), digit(byte & 15)]),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_is_drawn_and_every_placeholder_is_known() {
        let (mut client, mut rng) = (Consul::new(Account::default()), Rng::new(1));
        let mut missing = client.names();
        for _ in 0..10_000 {
            let name = client.call(&mut rng, &Words::default(), &mut Vec::new());
            missing.retain(|other| *other != name);
        }
        assert_eq!(missing, [""; 0]);
    }
}
