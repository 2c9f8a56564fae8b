//! Fills the request templates with random values.
//!
//! In a template string, `|` separates alternatives, `<kind>` is a placeholder (see
//! `fill_placeholder`), `@name` refers to an entry of `BODIES`, `#` is a JSON number, and `%` is
//! deeply nested JSON. In a JSON template, a field whose name ends with `?` is optional, the field
//! `*` generates random map entries, and an array with one element generates a list of such
//! elements.

use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use quorate_base::Rng;
use serde_json::{Map, Value};

use crate::Dictionary;
use crate::edits::Language;

static BODIES: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(super::templates::BODIES).expect("valid JSON"));

/// The id of Consul's built-in policy `global-management`.
const BUILT_IN_ID: &str = "00000000-0000-0000-0000-000000000001";

pub fn random_value(template: &str, rng: &mut Rng, dict: &Dictionary) -> Value {
    match pick_alternative(template, rng) {
        "#" => dict.number(rng).into(),
        "%" => {
            let list = dict.list(rng, 2, |rng, dict| random_value("#|<word>", rng, dict)).into();
            (0..dict.depth).fold(list, |inner, _| Map::from_iter([("a".to_owned(), inner)]).into())
        }
        name if name.starts_with('@') => {
            fill_json_template(BODIES.get(&name[1..]).expect("a known body"), rng, dict)
        }
        template => random_text(template, rng, dict).into(),
    }
}

pub fn random_text(template: &str, rng: &mut Rng, dict: &Dictionary) -> String {
    let mut out = String::new();
    for (index, part) in pick_alternative(template, rng).split(['<', '>']).enumerate() {
        match index % 2 {
            0 => out += part,
            _ => out += &fill_placeholder(part, rng, dict),
        }
    }
    out
}

fn pick_alternative<'a>(template: &'a str, rng: &mut Rng) -> &'a str {
    rng.pick::<&str>(&template.split('|').collect::<Vec<_>>())
}

fn fill_json_template(template: &Value, rng: &mut Rng, dict: &Dictionary) -> Value {
    match template {
        Value::String(template) => random_value(template, rng, dict),
        Value::Array(elements) if elements.len() == 1 => {
            dict.list(rng, 3, |rng, dict| fill_json_template(&elements[0], rng, dict)).into()
        }
        Value::Object(fields) => {
            let mut out = Map::new();
            for (name, field) in fields {
                if name == "*" {
                    let entries = dict.list(rng, 2, |rng, dict| {
                        (random_text("<name>", rng, dict), fill_json_template(field, rng, dict))
                    });
                    out.extend(entries);
                } else if !name.ends_with('?') || rng.chance(dict.list_group.map_or(0.4, |_| 0.6)) {
                    out.insert(
                        name.trim_end_matches('?').into(),
                        fill_json_template(field, rng, dict),
                    );
                }
            }
            out.into()
        }
        constant => constant.clone(),
    }
}

fn fill_placeholder(kind: &str, rng: &mut Rng, dict: &Dictionary) -> String {
    let join_random_parts = |template, separator, rng: &mut Rng| {
        let mut parts = dict.list(rng, 1, |rng, dict| random_text(template, rng, dict));
        if parts.is_empty() || rng.chance(0.3) {
            parts.push(random_text(template, rng, dict));
        }
        parts.join(separator)
    };

    let template = match kind {
        "word" => return pick_word(false, rng, dict).unwrap_or_default(),
        "payload" => match &dict.payload {
            Some(payload) => return String::from_utf8_lossy(payload).into_owned(),
            None => return pick_word(false, rng, dict).unwrap_or_default(),
        },
        "id" => return pick_word(true, rng, dict).unwrap_or(BUILT_IN_ID.into()),
        "name" => {
            return random_text("<word>", rng, dict)
                .replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
        }
        "number" => return dict.number(rng).to_string(),
        "base64" => return BASE64_STANDARD.encode(dict.payload(rng)),
        "filter" => {
            let filter = join_random_parts("<test>", pick_alternative(" or | and ", rng), rng);
            return dict.edits.apply(Language::Filter, filter);
        }
        "pattern" => {
            let pattern = join_random_parts("<atom><repeat>", *rng.pick(&["", "|"]), rng);
            return dict.edits.apply(Language::Pattern, pattern);
        }
        "rules" => {
            let rules = join_random_parts("<rule>", "\n", rng);
            return dict.edits.apply(Language::Rules, rules);
        }
        "template" => {
            return join_random_parts(
                "<word>|${name.full}|${name.prefix}|${name.suffix}|${match(0)}",
                "",
                rng,
            );
        }
        "span" => "10s|30s|1h",
        "status" => "passing|passing|warning|critical",
        "verb" => "get|set|set|cas|delete|delete-cas",
        "resource" => "key|service|node|session|query|event|agent",
        "rule" => concat!(
            r#"<resource> "<word>" { policy = "<access>" }|"#,
            r#"<resource>_prefix "<word>" { policy = "<access>" }"#,
        ),
        "access" => "read|write|deny",
        "test" => {
            "<field> == `<word>`|<field> != `<word>`|<field> matches `<pattern>`|<long_field> \
             matches `<pattern>`|`<word>` in <collection>"
        }
        "field" => "Node|Node|ID|Name|Output|Service|ServiceName|Service.ID|Checks.Name",
        "long_field" => "Output|Output|Notes|Checks.Output",
        "collection" => "Tags|Meta|ServiceTags|Service.Tags",
        "atom" => {
            r"<name>|.|\w|\d|\S|\pL|[a-z]|[^b]|\b|(?i)a|(<atom><repeat>)|(<atom><repeat><atom>)"
        }
        "repeat" => "|*|+|?|{<number>}|{1,<number>}",
        _ => panic!("a template has the unknown placeholder <{kind}>"),
    };
    random_text(template, rng, dict)
}

/// Picks a random text from the dictionary: a UUID if `is_id` is true, and otherwise one that is
/// not a UUID. Returns `None` if there is none.
fn pick_word(is_id: bool, rng: &mut Rng, dict: &Dictionary) -> Option<String> {
    let mut candidates = dict
        .texts
        .iter()
        .filter(|text| is_id == (text.len() == BUILT_IN_ID.len() && text[8] == b'-'));
    let index = rng.below(candidates.clone().count().max(1) as u64);
    candidates.nth(index as usize).map(|text| String::from_utf8_lossy(text).into_owned())
}
