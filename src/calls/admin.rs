//! Random requests for the admin port.

use quorate_base::Rng;

use crate::responses::{Responses, escaped, request};
use crate::{Answers, RandomClient, Words};

/// Query parameters and their usual values. `ID` stands for a random word.
const PARAMETERS: &[(&str, &[&str])] = &[
    ("at", &["ID"]),
    ("after", &["ID"]),
    ("revision", &["ID"]),
    ("by", &["requests", "watches", "unread"]),
    ("of", &["slowest", "last", "batch", "etcd"]),
    ("op", &["disk", "read", "write"]),
    ("to", &["ID"]),
    ("remove", &["ID"]),
    ("promote", &["ID"]),
    ("role", &["voter", "learner"]),
    ("address", &["127.0.0.1:1"]),
];

pub struct Admin {
    calls: Vec<String>,
    responses: Responses,
}

impl Admin {
    /// Each call is a method and a path, in which `ID` stands for any segment. The caller provides them, because the server's
    /// table is in a crate that does I/O.
    pub fn new(calls: Vec<String>) -> Admin {
        Admin { calls, responses: Responses::default() }
    }
}

/// Fills in the arguments of a call. Returns its method and its target.
pub fn fill<'a>(call: &'a str, rng: &mut Rng, words: &Words) -> (&'a str, String) {
    let (method, path) = call.split_once(' ').unwrap_or(("GET", call));
    let mut target = path.replace("ID", &word(rng, words));
    for nth in 0..rng.below(4) {
        let (name, values) = if rng.chance(0.3) { &PARAMETERS[0] } else { rng.pick(PARAMETERS) };
        let value = rng.pick(values).replace("ID", &word(rng, words));
        target += &format!("{}{name}={value}", if nth == 0 { '?' } else { '&' });
    }
    (method, target)
}

fn word(rng: &mut Rng, words: &Words) -> String {
    match rng.below(5) {
        0 => rng.between(1, 5).to_string(),
        1 => words.number(rng).to_string(),
        2 => format!("{:x}", words.number(rng)),
        _ => escaped(words.text(rng)),
    }
}

impl RandomClient for Admin {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        self.responses = Responses::default();
        Vec::new()
    }

    fn is_ready(&self) -> bool {
        true
    }

    fn call(&mut self, rng: &mut Rng, words: &Words, out: &mut Vec<u8>) -> String {
        let call = rng.pick(&self.calls);
        let (method, target) = fill(call, rng, words);
        out.extend_from_slice(request(method, &target, "", "").as_bytes());
        call.clone()
    }

    fn hear(&mut self, bytes: &[u8], _: &mut Vec<u8>, told: &mut Vec<u8>) -> Result<(), String> {
        self.responses.read(bytes, told)
    }

    fn names(&self) -> Vec<String> {
        self.calls.clone()
    }

    fn answers(&self) -> Answers {
        self.responses.answers
    }
}
