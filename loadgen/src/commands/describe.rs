//! `loadgen describe`.

mod summary;

use std::fmt::Write;
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::Value;
use summary::Summary;

use super::outcome::print_result;
use crate::plan::replay::{open_trace, read_error};
use crate::types::{Exit, Failure, OrExit};

#[derive(Args, Debug)]
pub struct DescribeArgs {
    /// A trace of `loadgen record`
    file: PathBuf,
    /// The number of levels of a hot prefix
    #[arg(long, value_name = "N", default_value_t = 2)]
    levels: usize,
    /// Read only the first seconds of the trace
    #[arg(long)]
    secs: Option<u32>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

pub fn run_command(args: &DescribeArgs) -> Result<Exit, Failure> {
    let json = summarize(args).or_exit(Exit::Usage)?;
    print_result(args.json, &json, &format_text(&json));
    Ok(Exit::Success)
}

fn summarize(args: &DescribeArgs) -> Result<Value> {
    let mut reader = open_trace(&args.file)?;
    let mut summary = Summary::new(args.levels);
    let end_us = args.secs.map_or(u64::MAX, |secs| u64::from(secs.max(1)) * 1_000_000);

    'blocks: while let Some(records) =
        reader.next_block().with_context(|| read_error(&args.file))?
    {
        for record in records {
            if record.time_us >= end_us {
                break 'blocks;
            }
            summary.add(&record);
        }
    }
    Ok(summary.to_json(reader.protocol()))
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::String(text) => text.clone(),
        _ => value.as_f64().map_or_else(|| value.to_string(), |number| number.to_string()),
    }
}

/// Replaces each `{/pointer}` in the template by that part of the JSON.
fn fill(template: &str, json: &Value) -> String {
    let mut parts = template.split(['{', '}']);
    let mut text = String::new();
    while let Some(literal) = parts.next() {
        text += literal;
        text.extend(
            parts.next().map(|pointer| cell(json.pointer(pointer).unwrap_or(&Value::Null))),
        );
    }
    text
}

/// `columns` has the heading and the field of each column after the rows' names.
fn write_table(text: &mut String, title: &str, rows: &Value, columns: &[(&str, &str)]) {
    let rows = rows.as_array().map_or(&[][..], Vec::as_slice);
    let width = rows.iter().map(|row| cell(&row["name"]).len()).fold(title.len(), usize::max);
    let mut write_row = |name: &str, cells: Vec<String>| {
        let cells = String::from_iter(cells.iter().map(|cell| format!(" {cell:>11}")));
        let _ = writeln!(text, "{name:<width$}{cells}");
    };

    write_row(title, columns.iter().map(|(heading, _)| heading.to_string()).collect());
    for row in rows {
        write_row(
            &cell(&row["name"]),
            columns.iter().map(|(_, field)| cell(&row[field])).collect(),
        );
    }
    text.push('\n');
}

fn format_text(json: &Value) -> String {
    let mut text = fill(
        "{/protocol}, {/secs} s: {/requests} requests, {/requests_per_s} a second, {/write_percent} % \
         writes\n\
         connections: {/conns}, at most {/conns_max} at a time\n\
         starting state: {/state/keys} keys with {/state/value_bytes} bytes of values\n\n",
        json,
    );

    let mix_columns = [
        ("requests", "count"),
        ("%", "percent"),
        ("% negative", "negative_percent"),
        ("p50 us", "p50_us"),
        ("p99 us", "p99_us"),
    ];
    write_table(&mut text, "mix", &json["mix"], &mix_columns);
    let size_columns = [("p50 B", "p50"), ("p90 B", "p90"), ("p99 B", "p99"), ("max B", "max")];
    write_table(&mut text, "sizes", &json["sizes"], &size_columns);
    let prefix_columns =
        [("%", "percent"), ("reads", "reads"), ("writes", "writes"), ("watches", "watches")];
    write_table(&mut text, "hot prefixes", &json["hot_prefixes"], &prefix_columns);
    let burst_columns = [("requests", "count"), ("x the mean", "over_mean"), ("at s", "at_s")];
    write_table(&mut text, "busiest", &json["bursts"], &burst_columns);

    text += &fill(
        "watchers: {/watchers/conns} connections set {/watchers/watches} watches, and got \
         {/watchers/events} events\n",
        json,
    );
    if json["unparsed_conns"] != 0 {
        text +=
            &fill("{/unparsed_conns} connections used another protocol, and are missing\n", json);
    }
    if json["dropped_records"] != 0 {
        text += &fill("{/dropped_records} records were dropped during the recording\n", json);
    }
    text
}
