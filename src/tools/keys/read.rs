//! `get`, `ls`, `watch`.

use std::process::ExitCode;
use std::time::Duration;

use quorate_client::{Change, Client, History, Range, flag};
use serde_json::json;

use super::{Done, Form, NO, in_json, print, range_of};

#[derive(clap::Args)]
#[group(skip)]
pub struct Get {
    key: String,
    /// Print the value at this revision.
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    at: u64,
}

impl Get {
    pub fn run(&self, client: &mut Client, form: Form) -> Done {
        let range = Range { key: self.key.clone().into(), revision: self.at, ..Range::default() };
        let Some(kv) = client.range_once(&range)?.kvs.pop() else { return Ok(NO.into()) };
        match form.json {
            true => print(in_json(&kv, true).to_string().as_bytes())?,
            false => print(&kv.value)?,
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
    at: u64,
}

impl Ls {
    /// Prints the keys as they arrive. All requests read the same revision.
    pub fn run(&self, client: &mut Client, form: Form) -> Done {
        let (key, end) = range_of(&self.prefix, true);
        let flags = if self.values { 0 } else { flag::KEYS_ONLY };
        let mut range = Range { key, end, revision: self.at, limit: self.limit, flags, ..Range::default() };
        loop {
            let part = client.range_once(&range)?;
            for kv in &part.kvs {
                match (form.json, self.values) {
                    (true, with_value) => print(in_json(kv, with_value).to_string().as_bytes())?,
                    (false, true) => print(&[&kv.key[..], b"\t", &kv.value].concat())?,
                    (false, false) => print(&kv.key)?,
                }
            }
            let left = range.limit.saturating_sub(part.kvs.len() as u32);
            match part.next {
                Some(next) if self.limit == 0 || left > 0 => {
                    let revision = if range.revision == 0 { part.revision } else { range.revision };
                    range = Range { key: next, revision, limit: left, ..range };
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
    from: u64,
    /// Exit after this many changes.
    #[arg(long, value_name = "CHANGES", default_value_t = 0, hide_default_value = true)]
    count: u64,
}

impl Watch {
    pub fn run(&self, client: &mut Client, form: Form) -> Done {
        let (key, end) = range_of(&self.key, self.prefix);
        let watch = client.watch(History { key, end, revision: self.from, ..History::default() })?;
        let mut seen = 0;
        loop {
            let Some(all) = client.next_changes(watch, Duration::from_secs(60))? else { continue };
            for change in &all.changes {
                show(change, form)?;
                seen += 1;
                if seen == self.count {
                    return Ok(ExitCode::SUCCESS);
                }
            }
        }
    }
}

fn show(change: &Change, form: Form) -> std::io::Result<()> {
    let kv = &change.now;
    if form.json {
        let mut object = in_json(kv, !change.deleted);
        object["deleted"] = json!(change.deleted);
        return print(object.to_string().as_bytes());
    }
    match change.deleted {
        true => print(&[b"del\t", &kv.key[..]].concat()),
        false => print(&[b"put\t", &kv.key[..], b"\t", &kv.value].concat()),
    }
}
