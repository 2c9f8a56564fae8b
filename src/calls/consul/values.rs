//! Fills the templates of `forms` with random values.
//!
//! In a text, `|` separates alternatives, `<kind>` is a placeholder, `@name` refers to a body, `#` is a JSON number, and `%` is
//! nested JSON. In a body, a field that ends with `?` is optional, the field `*` makes a map, and an array with one element makes
//! a list.

use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use quorate_base::Rng;
use serde_json::{Map, Value};

use crate::Words;

static BODIES: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(super::forms::BODIES).expect("valid JSON"));

/// The id of the built-in management policy.
const BUILT_IN_ID: &str = "00000000-0000-0000-0000-000000000001";

pub fn value(template: &str, rng: &mut Rng, words: &Words) -> Value {
    match alternative(template, rng) {
        "#" => words.number(rng).into(),
        "%" => {
            let list = words.list(rng, 2, |rng, words| value("#|<word>", rng, words)).into();
            (0..words.depth).fold(list, |inner, _| Map::from_iter([("a".to_owned(), inner)]).into())
        }
        name if name.starts_with('@') => fill(BODIES.get(&name[1..]).expect("a known body"), rng, words),
        template => text(template, rng, words).into(),
    }
}

pub fn text(template: &str, rng: &mut Rng, words: &Words) -> String {
    let mut out = String::new();
    for (nth, part) in alternative(template, rng).split(['<', '>']).enumerate() {
        match nth % 2 {
            0 => out += part,
            _ => out += &placeholder(part, rng, words),
        }
    }
    out
}

fn alternative<'a>(template: &'a str, rng: &mut Rng) -> &'a str {
    rng.pick::<&str>(&template.split('|').collect::<Vec<_>>())
}

fn fill(template: &Value, rng: &mut Rng, words: &Words) -> Value {
    match template {
        Value::String(template) => value(template, rng, words),
        Value::Array(one) if one.len() == 1 => {
            words.list(rng, 3, |rng, words| fill(&one[0], rng, words)).into()
        }
        Value::Object(fields) => {
            let mut out = Map::new();
            for (name, field) in fields {
                if name == "*" {
                    out.extend(
                        words
                            .list(rng, 2, |rng, words| (text("<name>", rng, words), fill(field, rng, words))),
                    );
                } else if !name.ends_with('?') || rng.chance(words.list_group.map_or(0.4, |_| 0.6)) {
                    out.insert(name.trim_end_matches('?').into(), fill(field, rng, words));
                }
            }
            out.into()
        }
        constant => constant.clone(),
    }
}

fn placeholder(kind: &str, rng: &mut Rng, words: &Words) -> String {
    let several = |template, separator, rng: &mut Rng| {
        let mut all = words.list(rng, 1, |rng, words| text(template, rng, words));
        if all.is_empty() || rng.chance(0.3) {
            all.push(text(template, rng, words));
        }
        all.join(separator)
    };
    let template = match kind {
        "word" => return word(false, rng, words).unwrap_or_default(),
        "id" => return word(true, rng, words).unwrap_or(BUILT_IN_ID.into()),
        "name" => {
            return text("<word>", rng, words).replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
        }
        "number" => return words.number(rng).to_string(),
        "base64" => return BASE64_STANDARD.encode(words.text(rng)),
        "filter" => return several("<test>", alternative(" or | and ", rng), rng),
        "pattern" => return several("<atom><repeat>", *rng.pick(&["", "|"]), rng),
        "rules" => return several("<rule>", "\n", rng),
        "template" => {
            return several("<word>|${name.full}|${name.prefix}|${name.suffix}|${match(0)}", "", rng);
        }
        "span" => "10s|30s|1h",
        "status" => "passing|passing|warning|critical",
        "verb" => "get|set|set|cas|delete|delete-cas",
        "resource" => "key|service|node|session|query|event|agent",
        "rule" => {
            r#"<resource> "<word>" { policy = "<access>" }|<resource>_prefix "<word>" { policy = "<access>" }"#
        }
        "access" => "read|write|deny",
        "test" => {
            "<field> == `<word>`|<field> != `<word>`|<field> matches `<pattern>`|`<word>` in <collection>"
        }
        "field" => "Node|Node|ID|Name|Output|Service|ServiceName|Service.ID|Checks.Name",
        "collection" => "Tags|Meta|ServiceTags|Service.Tags",
        "atom" => r"<name>|.|\w|\d|\S|\pL|[a-z]|[^b]|\b|(?i)a|(<atom><repeat>)|(<atom><repeat><atom>)",
        "repeat" => "|*|+|?|{<number>}|{1,<number>}",
        _ => panic!("a template has the unknown placeholder <{kind}>"),
    };
    text(template, rng, words)
}

/// Picks one of the words that are UUIDs, or one of the others.
fn word(is_id: bool, rng: &mut Rng, words: &Words) -> Option<String> {
    let mut fitting =
        words.texts.iter().filter(|text| is_id == (text.len() == BUILT_IN_ID.len() && text[8] == b'-'));
    let nth = rng.below(fitting.clone().count().max(1) as u64);
    fitting.nth(nth as usize).map(|text| String::from_utf8_lossy(text).into_owned())
}
