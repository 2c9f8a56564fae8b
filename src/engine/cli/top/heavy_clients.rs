//! The tables of `quorate top` that show clients, keys and expensive requests.

use std::net::SocketAddr;

use quorate_server::admin::json;
use serde_json::{Value, json};

use crate::http::{self, AdminEndpoint};
use crate::nodes::{REQUEST_TIMEOUT, fetch_json};
use crate::table::{format_bytes, format_millis, format_rate, format_table};

/// The number of keys in the row of a client.
const CLIENT_KEYS_MAX: usize = 3;
/// A longer name is shortened, so that it does not push the numbers off the screen.
const NAME_CHARS_MAX: usize = 48;

const KEYS_HIDDEN: &str = "Keys are hidden. To see them, run this command as the node's user, or \
    with a certificate that is listed in admin-readers.";

/// Fetches the ranking of clients, with their keys if the operator may read them.
pub struct HeavyClients {
    measure: String,
    /// The node that has refused the keys. It is not asked again, because it audits each denial.
    refused_by: Option<SocketAddr>,
}

impl HeavyClients {
    pub fn new(measure: &str) -> HeavyClients {
        HeavyClients { measure: measure.into(), refused_by: None }
    }

    /// Returns the ranking, or an object with the field `error`.
    pub fn fetch(&mut self, endpoint: &AdminEndpoint) -> Value {
        if let Some(ranking) = self.fetch_with_keys(endpoint) {
            return ranking;
        }

        let ranking = fetch_json(endpoint, &format!("/top?by={}", self.measure), "clients");
        ranking.unwrap_or_else(|error| json!({ "error": format!("{error:#}") }))
    }

    fn fetch_with_keys(&mut self, endpoint: &AdminEndpoint) -> Option<Value> {
        if self.refused_by == Some(endpoint.address) {
            return None;
        }

        let target = format!("/top/keys?by={}", self.measure);
        let (code, body) = http::request(endpoint, "GET", &target, REQUEST_TIMEOUT).ok()?;
        if code == 403 {
            self.refused_by = Some(endpoint.address);
        }
        serde_json::from_str(&body).ok().filter(|_| code == 200)
    }
}

/// Renders the tables that have rows, each after an empty line.
pub fn render(ranking: &Value, rows_max: usize) -> String {
    if ranking["error"].is_string() {
        return format!("\nThe clients are unknown: {}\n", printable(&ranking["error"]));
    }

    let table = |list: &str, headers: &[&str], to_row: fn(&Value) -> Vec<String>| {
        let rows = Vec::from_iter(json::items(&ranking[list]).take(rows_max).map(to_row));
        if rows.is_empty() { String::new() } else { format!("\n{}", format_table(headers, &rows)) }
    };
    let key_headers = |name| [name, "protocol", ">work ms/s", "mostly by", ">share"];
    let client_headers =
        ["client", ">work ms/s", ">req/s", ">in/s", ">out/s", ">memory", ">conns", "mostly"];
    let waiting_headers = ["waiting client", ">connections", ">rejected/s"];
    let expensive_headers = ["expensive request", ">work ms", ">s ago", "client", "key"];

    let parts = [
        table("clients", &client_headers, client_row),
        table("waiting", &waiting_headers, waiting_row),
        table("keys", &key_headers("hottest key"), key_row),
        table("prefixes", &key_headers("hottest prefix"), key_row),
        table("expensive", &expensive_headers, expensive_row),
        notes(ranking),
    ];
    parts.concat()
}

fn client_row(client: &Value) -> Vec<String> {
    let bytes = |field: &str| format_bytes(number(&client[field]) as u64);
    vec![
        name(&client["client"]),
        format_millis(number(&client["work"])),
        format_rate(number(&client["requests"])),
        bytes("bytes_in"),
        bytes("bytes_out"),
        bytes("memory"),
        format_rate(number(&client["connections"])),
        main_activity(client),
    ]
}

fn waiting_row(client: &Value) -> Vec<String> {
    vec![
        name(&client["client"]),
        format!("{:.1}", number(&client["waiting"])),
        format_rate(number(&client["rejections"])),
    ]
}

/// A client's heaviest operation and its hottest keys. Shows a prefix instead of the keys if they
/// have less than half of its work.
fn main_activity(client: &Value) -> String {
    let keys = Vec::from_iter(json::items(&client["keys"]).take(CLIENT_KEYS_MAX));
    let work_of_keys: f64 = keys.iter().map(|key| number(&key["work"])).sum();
    let prefix = &client["prefixes"][0];

    let names = if number(&prefix["work"]) > 2.0 * work_of_keys {
        name(&prefix["key"]) + "*"
    } else {
        Vec::from_iter(keys.iter().map(|key| name(&key["key"]))).join(", ")
    };
    format!("{} {names}", printable(&client["operations"][0]["operation"]))
}

fn key_row(key: &Value) -> Vec<String> {
    let share = number(&key["client_work"]) / number(&key["work"]);
    vec![
        name(&key["key"]),
        format!("{} {}", printable(&key["protocol"]), printable(&key["kind"])),
        format_millis(number(&key["work"])),
        name(&key["client"]),
        format!("{:.0} %", 100.0 * share),
    ]
}

fn expensive_row(request: &Value) -> Vec<String> {
    vec![
        format!("{} {}", printable(&request["protocol"]), printable(&request["operation"])),
        format_millis(number(&request["work"])),
        format!("{:.0}", number(&request["age"])),
        name(&request["client"]),
        name(&request["key"]),
    ]
}

fn notes(ranking: &Value) -> String {
    let mut text = String::new();
    for id in json::items(&ranking["unreachable"]).filter_map(Value::as_u64) {
        text += &format!("\nThe clients of node {id} are missing, because it sends no report.\n");
    }
    if ranking["keys"].is_null() {
        text += &format!("\n{KEYS_HIDDEN}\n");
    }
    text
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}

/// Nodes escape the names that they report, but the terminal must not depend on that.
fn printable(value: &Value) -> String {
    json::text(value).replace(char::is_control, "?")
}

/// Keeps both ends of a long name, because keys often differ only at their ends.
fn name(value: &Value) -> String {
    let text = printable(value);
    let characters = Vec::from_iter(text.chars());
    if characters.len() <= NAME_CHARS_MAX {
        return text;
    }

    let kept_count = (NAME_CHARS_MAX - "...".len()) / 2;
    let start = String::from_iter(&characters[..kept_count]);
    let end = String::from_iter(&characters[characters.len() - kept_count..]);
    format!("{start}...{end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_shown_with_its_keys_or_their_prefix() {
        let client = |prefix_work: f64| {
            json!({
                "operations": [{ "operation": "put" }],
                "keys": [{ "key": "/q/1", "work": 1.0 }, { "key": "/q/2", "work": 1.0 }],
                "prefixes": [{ "key": "/q/", "work": prefix_work }],
            })
        };
        assert_eq!(main_activity(&client(2.0)), "put /q/1, /q/2");
        assert_eq!(main_activity(&client(100.0)), "put /q/*");
    }

    #[test]
    fn names_cannot_control_the_terminal() {
        let client = format!("a\x1b[2J\n{}z", "b".repeat(1000));
        let text = render(&json!({ "clients": [{ "client": client }] }), 5);
        assert!(text.contains("a?[2J?bb") && text.contains("bbz  "), "{text}");
        assert!(text.contains(KEYS_HIDDEN) && text.len() < 500, "{text}");
    }
}
