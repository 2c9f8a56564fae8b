use serde_json::json;

use super::*;

static ADDRESS_FIELDS: &Fields = &[("Address", FieldType::Text), ("Port", FieldType::Integer)];
static ROW_FIELDS: &Fields = &[
    ("Node", FieldType::Text),
    ("Port", FieldType::Integer),
    ("Tags", FieldType::StringList),
    ("Meta", FieldType::Map(&FieldType::Text)),
    ("TaggedAddresses", FieldType::Map(&FieldType::Struct(ADDRESS_FIELDS))),
    (
        "Checks",
        FieldType::List(&[
            ("Status", FieldType::Text),
            ("Definition", FieldType::Struct(&[("TLS", FieldType::Bool)])),
        ]),
    ),
];

fn new_filter(text: &str) -> Result<Filter, FilterError> {
    Filter::new(text, ROW_FIELDS, &Meter::unlimited()).unwrap()
}

fn matches(text: &str, row: &Value) -> bool {
    let filter = new_filter(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    filter.matches(row, &Meter::unlimited()).unwrap()
}

#[test]
fn filters_match_rows_as_in_consul() {
    let row = json!({
        "Node": "db-1", "Port": 80, "Tags": ["eu", "v2"], "Meta": {"os": "linux", "a b": "x"},
        "TaggedAddresses": {"lan": {"Address": "10.0.0.1", "Port": 8080}},
        "Checks": [{"Status": "passing"}, {"Status": "critical", "Definition": {"TLS": true}}],
    });
    for (text, expected) in [
        (r#"Node == "db-1""#, true),
        ("Node==db", false),
        (r#"Node != "db-1" or Port==80"#, true),
        ("Node == x or Port == 80 and Port == 81", false),
        ("(Node == x or Port == 80) and Port != 81", true),
        ("not Port == 80", false),
        ("not not Port == 80", true),
        ("eu in Tags and v3 not in Tags", true),
        ("Tags contains `eu` and Tags not contains v3", true),
        ("Tags is empty", false),
        ("Tags is not empty", true),
        ("os in Meta", true),
        ("Meta.os == linux and Meta[\"a b\"] == x", true),
        ("Meta.gone == x", false),
        ("Meta.gone != x", true),
        ("x not in Meta.gone", true),
        ("Meta.gone matches `^x`", true),
        ("TaggedAddresses.lan.Port == 8080", true),
        ("TaggedAddresses.wan.Port == 8080", false),
        ("Checks.Status == critical", true),
        ("Checks.Status != critical", true),
        ("Checks.Definition.TLS == true", true),
        ("Node matches `^db-[0-9]+$`", true),
        ("b in Node", true),
    ] {
        assert_eq!(matches(text, &row), expected, "{text}");
    }
    let empty_row = json!({});
    for (text, expected) in [
        ("Checks.Status != critical", false),
        ("Checks is empty and Tags is empty and Meta is empty", true),
        (r#"Node == "" and Port == 0"#, true),
    ] {
        assert_eq!(matches(text, &empty_row), expected, "{text}");
    }
}

#[test]
fn malformed_filters_are_rejected_with_a_reason() {
    for (text, expected) in [
        ("Nobody == 3", "Selector \"Nobody\" is not valid"),
        ("Node.Name == 3", "Selector \"Node.Name\" is not valid"),
        ("Port == many", "Failed to coerce value \"many\" for selector \"Port\""),
        ("Tags == eu", "Invalid match operator \"Equal\" for selector \"Tags\""),
        ("Port is not empty", "Invalid match operator \"Is Not Empty\" for selector \"Port\""),
        ("Node matches `(`", "Failed to compile regular expression"),
        ("Node matches `(a{1000}){1000}`", "Failed to compile regular expression"),
        ("", "1:1 (0): no match found"),
        ("Node", "expected: an operator"),
        ("Node == `x", "Unterminated string literal"),
        ("Port == 08", "Invalid number literal"),
        ("3 in 4", "Invalid selector"),
        ("Node == x y", "expected: \"and\", \"or\" or the end"),
        ("(Node == x", "expected: \")\""),
        ("Meta[\"x\" == 3", "Unclosed index expression"),
    ] {
        let error = new_filter(text).expect_err(text).to_string();
        assert!(error.starts_with("Failed to create boolean expression evaluator: "), "{error}");
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn only_the_nesting_is_limited() {
    for opener in ["(", "not "] {
        assert!(new_filter(&(opener.repeat(100_000) + "Port == 80")).is_err());
    }

    let row = json!({"Node": "a", "Port": 80});
    assert!(matches(&["Node matches `a`"; 40].join(" and "), &row));
    assert!(matches(&["Port == 80"; 1000].join(" and "), &row));
}

#[test]
fn terms_times_elements_exhaust_the_meter() {
    let filter = new_filter(&["Checks.Status == x"; 500].join(" or ")).unwrap();
    let row = json!({"Checks": vec![json!({"Status": "passing"}); 1000]});
    assert_eq!(filter.matches(&row, &Meter::for_turn(0)), Err(Exhausted::Turn));
}
