//! The `txn` command, which reads a transaction as JSON.

use std::process::ExitCode;

use anyhow::{Result, anyhow, bail};
use quorate_client::{
    Client, Compare, CompareOp, Delete, Node, Outcome, Put, Range, Step, Target, Txn,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::keys::{EXIT_NO_MATCH, key_range, kv_to_json, print_line};

pub const INPUT_HELP: &str = concat!(
    r#"Each part may be left out:

  { "if":   [ {"key": "a", "value": "1"}, {"key": "b", "version": 0}, "#,
    r#"{"key": "c", "is": "<", "modified": 900} ],
    "then": [ {"put": "a", "value": "2"}, {"del": "old/", "prefix": true}, {"get": "b"} ],
    "else": [ {"get": "a"} ] }

"#,
    "`is` is =, !=, < or >. A condition tests a key's value, its version (0: there is none), or \
     the revision at which it was\n`created` or `modified`. Prints a line for each step that was \
     taken; exit status 3 if a condition did not hold."
);

#[derive(clap::Args)]
pub struct Args {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TxnInput {
    #[serde(default, rename = "if")]
    conditions: Vec<Condition>,
    #[serde(default)]
    then: Vec<Action>,
    #[serde(default, rename = "else")]
    otherwise: Vec<Action>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    key: String,
    #[serde(default)]
    is: Operator,
    value: Option<String>,
    version: Option<u64>,
    created: Option<u64>,
    modified: Option<u64>,
}

#[derive(Clone, Copy, Default, Deserialize)]
enum Operator {
    #[default]
    #[serde(rename = "=")]
    Equal,
    #[serde(rename = "!=")]
    NotEqual,
    #[serde(rename = "<")]
    Less,
    #[serde(rename = ">")]
    Greater,
}

#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum Action {
    Put {
        put: String,
        value: String,
    },
    Del {
        del: String,
        #[serde(default)]
        prefix: bool,
    },
    Get {
        get: String,
        #[serde(default)]
        prefix: bool,
    },
}

impl Condition {
    fn into_compare(self) -> Result<Compare> {
        let targets = [
            self.value.map(|value| Target::Value(value.into())),
            self.version.map(Target::Version),
            self.created.map(Target::Create),
            self.modified.map(Target::Mod),
        ];
        let mut targets = targets.into_iter().flatten();
        let (Some(target), None) = (targets.next(), targets.next()) else {
            bail!("the condition on {:?} needs one of value, version, created, modified", self.key);
        };
        let op = match self.is {
            Operator::Equal => CompareOp::Equal,
            Operator::NotEqual => CompareOp::NotEqual,
            Operator::Less => CompareOp::Less,
            Operator::Greater => CompareOp::Greater,
        };
        Ok(Compare { key: self.key.into(), end: Vec::new(), op, target })
    }
}

impl From<Action> for Step {
    fn from(action: Action) -> Step {
        match action {
            Action::Put { put, value } => {
                Step::Put(Put { key: put.into(), value: value.into(), ..Put::default() })
            }
            Action::Del { del, prefix } => {
                let (key, end) = key_range(&del, prefix);
                Step::Delete(Delete { key, end, ..Delete::default() })
            }
            Action::Get { get, prefix } => {
                let (key, end) = key_range(&get, prefix);
                Step::Range(Range { key, end, ..Range::default() })
            }
        }
    }
}

fn parse_txn(text: &str) -> Result<Txn> {
    let input: TxnInput = serde_json::from_str(text).map_err(|error| {
        anyhow!("standard input is not a transaction: {error}; see quorate txn --help")
    })?;
    let compares =
        input.conditions.into_iter().map(Condition::into_compare).collect::<Result<_, _>>()?;
    let to_steps = |actions: Vec<Action>| actions.into_iter().map(Step::from).collect();
    Ok(Txn {
        nodes: vec![Node {
            compares,
            then: to_steps(input.then),
            otherwise: to_steps(input.otherwise),
        }],
    })
}

pub fn run(client: &mut Client) -> Result<ExitCode> {
    let txn = parse_txn(&std::io::read_to_string(std::io::stdin())?)?;
    let (succeeded, steps) = client.txn(txn)?;
    for step in steps {
        print_line(outcome_to_json(&step).to_string().as_bytes())?;
    }
    Ok(if succeeded { ExitCode::SUCCESS } else { EXIT_NO_MATCH.into() })
}

fn outcome_to_json(step: &Outcome) -> Value {
    match step {
        Outcome::Put { revision, .. } => json!({ "put": revision }),
        Outcome::Deleted(deleted) => json!({ "deleted": deleted.count }),
        Outcome::Ranged(range) => {
            json!({ "found": range.kvs.iter().map(|kv| kv_to_json(kv, true)).collect::<Vec<_>>() })
        }
        Outcome::Rejected(status) => json!({ "rejected": format!("Rejected({status:?})") }),
        other => json!({ "rejected": format!("{other:?}") }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_is_read_from_json() {
        let input = r#"{"if":[{"key":"a","is":"<","version":2}],
            "then":[{"put":"a","value":"1"},{"del":"b/","prefix":true}]}"#;
        let txn = parse_txn(input).unwrap();
        let node = &txn.nodes[0];
        assert_eq!(
            (node.compares[0].op, &node.compares[0].target),
            (CompareOp::Less, &Target::Version(2))
        );
        assert!(
            matches!(&node.then[..], [Step::Put(_), Step::Delete(delete)] if delete.end == b"b0")
        );
        for (text, expected) in [
            (r#"{"if":[{"key":"a"}]}"#, "needs one of"),
            (r#"{"if":[{"key":"a","value":"x","version":1}]}"#, "needs one of"),
            (r#"{"then":[{"put":"a"}]}"#, "not a transaction"),
            (r#"{"than":[]}"#, "not a transaction"),
        ] {
            assert!(parse_txn(text).unwrap_err().to_string().contains(expected), "{text}");
        }
    }

    /// The example in `--help` must be valid.
    #[test]
    fn the_example_is_a_transaction() {
        let from = INPUT_HELP.find('{').unwrap();
        let to = INPUT_HELP.rfind("] }").unwrap() + 3;
        assert_eq!(parse_txn(&INPUT_HELP[from..to]).unwrap().nodes[0].then.len(), 3);
    }
}
