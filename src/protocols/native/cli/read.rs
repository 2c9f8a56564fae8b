//! The `get`, `ls` and `watch` commands.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use quorate_client::{Change, Client, HistoryQuery, Range, flag};
use serde_json::json;

use crate::keys::{EXIT_NO_MATCH, OutputFormat, key_range, kv_to_json, print_line};

#[derive(clap::Args)]
#[group(skip)]
pub struct Get {
    key: String,
    /// Print the value at this revision.
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    rev: u64,
}

impl Get {
    pub fn run(&self, client: &mut Client, format: OutputFormat) -> Result<ExitCode> {
        let range = Range { key: self.key.clone().into(), revision: self.rev, ..Range::default() };
        let Some(kv) = client.range_once(&range)?.kvs.pop() else {
            return Ok(EXIT_NO_MATCH.into());
        };
        match format.json {
            true => print_line(kv_to_json(&kv, true).to_string().as_bytes())?,
            false => print_line(&kv.value)?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

#[derive(clap::Args)]
#[group(skip)]
pub struct Ls {
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Also print each key's value, after a tab.
    #[arg(long)]
    values: bool,
    /// The maximum number of keys to print.
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "KEYS")]
    limit: u32,
    /// List the keys at this revision.
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    rev: u64,
}

impl Ls {
    /// Prints the keys page by page, as they arrive. All pages are read at the same revision.
    pub fn run(&self, client: &mut Client, format: OutputFormat) -> Result<ExitCode> {
        let (key, end) = key_range(&self.prefix, true);
        let flags = if self.values { 0 } else { flag::KEYS_ONLY };
        let mut range =
            Range { key, end, revision: self.rev, limit: self.limit, flags, ..Range::default() };
        loop {
            let page = client.range_once(&range)?;
            for kv in &page.kvs {
                match (format.json, self.values) {
                    (true, with_value) => {
                        print_line(kv_to_json(kv, with_value).to_string().as_bytes())?
                    }
                    (false, true) => print_line(&[&kv.key[..], b"\t", &kv.value].concat())?,
                    (false, false) => print_line(&kv.key)?,
                }
            }
            let remaining_count = range.limit.saturating_sub(page.kvs.len() as u32);
            match page.next {
                Some(next) if self.limit == 0 || remaining_count > 0 => {
                    let revision = if range.revision == 0 { page.revision } else { range.revision };
                    range = Range { key: next, revision, limit: remaining_count, ..range };
                }
                _ => return Ok(ExitCode::SUCCESS),
            }
        }
    }
}

#[derive(clap::Args)]
#[group(skip)]
pub struct Watch {
    key: String,
    /// Watch all keys with this prefix.
    #[arg(long)]
    prefix: bool,
    /// Start at this revision, which may be in the past.
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    rev: u64,
    /// Exit after this many changes.
    #[arg(long, value_name = "CHANGES", default_value_t = 0, hide_default_value = true)]
    count: u64,
}

impl Watch {
    pub fn run(&self, client: &mut Client, format: OutputFormat) -> Result<ExitCode> {
        let (key, end) = key_range(&self.key, self.prefix);
        let watch = client.watch(HistoryQuery {
            key,
            end,
            revision: self.rev,
            ..HistoryQuery::default()
        })?;
        let mut change_count = 0;
        loop {
            let Some(batch) = client.next_changes(watch, Duration::from_secs(60))? else {
                continue;
            };
            for change in &batch.changes {
                print_change(change, format)?;
                change_count += 1;
                if change_count == self.count {
                    return Ok(ExitCode::SUCCESS);
                }
            }
        }
    }
}

fn print_change(change: &Change, format: OutputFormat) -> std::io::Result<()> {
    let kv = &change.current;
    if format.json {
        let mut object = kv_to_json(kv, !change.deleted);
        object["deleted"] = json!(change.deleted);
        return print_line(object.to_string().as_bytes());
    }
    match change.deleted {
        true => print_line(&[b"del\t", &kv.key[..]].concat()),
        false => print_line(&[b"put\t", &kv.key[..], b"\t", &kv.value].concat()),
    }
}
