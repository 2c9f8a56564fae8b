//! Random requests for the admin port.

use quorate_base::Rng;

use crate::responses::{ResponseReader, format_request, percent_encode};
use crate::{Dictionary, RandomClient, ReceiveError, ResponseCounts};

/// Query parameters and their usual values. "ID" is a placeholder for a random argument.
const PARAMETERS: &[(&str, &[&str])] = &[
    ("at", &["ID"]),
    ("after", &["ID"]),
    ("revision", &["ID"]),
    ("by", &["requests", "watches", "unread"]),
    ("select", &["slowest", "last"]),
    ("source", &["batch", "etcd"]),
    ("op", &["disk", "read", "write"]),
    ("to", &["ID"]),
    ("remove", &["ID"]),
    ("promote", &["ID"]),
    ("role", &["voter", "learner"]),
    ("address", &["127.0.0.1:1"]),
];

pub struct AdminClient {
    calls: Vec<String>,
    responses: ResponseReader,
}

impl AdminClient {
    /// Creates a client that sends these calls. Each call is a method and a path, in which "ID" is
    /// a placeholder for a random argument. The caller must provide the calls, because the admin
    /// port's route table is in a crate with I/O, on which this crate cannot depend.
    pub fn new(calls: Vec<String>) -> AdminClient {
        AdminClient { calls, responses: ResponseReader::default() }
    }
}

/// Replaces the placeholders in `call` with random arguments, and appends random query parameters.
/// Returns the HTTP method and the request target.
pub fn fill_arguments<'a>(call: &'a str, rng: &mut Rng, dict: &Dictionary) -> (&'a str, String) {
    let (method, path) = call.split_once(' ').unwrap_or(("GET", call));
    let mut target = path.replace("ID", &random_argument(rng, dict));
    for index in 0..rng.below(4) {
        let (name, values) = if rng.chance(0.3) { &PARAMETERS[0] } else { rng.pick(PARAMETERS) };
        let value = rng.pick(values).replace("ID", &random_argument(rng, dict));
        target += &format!("{}{name}={value}", if index == 0 { '?' } else { '&' });
    }
    (method, target)
}

fn random_argument(rng: &mut Rng, dict: &Dictionary) -> String {
    match rng.below(5) {
        0 => rng.between(1, 5).to_string(),
        1 => dict.number(rng).to_string(),
        2 => format!("{:x}", dict.number(rng)),
        _ => percent_encode(dict.text(rng)),
    }
}

impl RandomClient for AdminClient {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        self.responses = ResponseReader::default();
        Vec::new()
    }

    fn write_call(&mut self, rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) -> String {
        let call = rng.pick(&self.calls);
        let (method, target) = fill_arguments(call, rng, dict);
        out.extend_from_slice(format_request(method, &target, "", "").as_bytes());
        call.clone()
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        _: &mut Vec<u8>,
        decoded: &mut Vec<u8>,
    ) -> Result<(), ReceiveError> {
        self.responses.read(bytes, decoded)
    }

    fn call_names(&self) -> Vec<String> {
        self.calls.clone()
    }

    fn response_counts(&self) -> ResponseCounts {
        self.responses.counts
    }
}
