//! Writes a history for other checkers. Each key is a register. Local reads are left out, because
//! they may be stale.

use std::io::{self, Write};

use serde_json::json;

use super::history::{HistoryEntry, HistoryOp, Outcome};

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Format {
    /// One porcupine.Operation on each line, as JSON; loadgen/porcupine checks them
    Porcupine,
    /// One Jepsen event on each line, with the [key value] pairs of jepsen.independent
    Edn,
}

pub fn write(
    mut entries: Vec<HistoryEntry>,
    format: Format,
    mut out: impl Write,
) -> io::Result<()> {
    entries.retain(|entry| entry.op != HistoryOp::LocalRead);
    match format {
        Format::Porcupine => write_operations(&entries, &mut out)?,
        Format::Edn => write_events(&entries, &mut out)?,
    }
    out.flush()
}

fn write_operations(entries: &[HistoryEntry], out: &mut impl Write) -> io::Result<()> {
    for entry in entries {
        let is_write = entry.op == HistoryOp::Write;
        let end = match entry.outcome {
            Outcome::Ok => entry.end_ns,
            // The write may take effect at any later time.
            Outcome::Unknown if is_write => i64::MAX as u64,
            _ => continue,
        };

        let (written, read) = if is_write { (entry.value, 0) } else { (0, entry.value) };
        let input = json!({ "Key": entry.key, "IsWrite": is_write, "Value": written });
        let operation = json!({
            "ClientId": entry.client,
            "Input": input,
            "Output": read,
            "Call": entry.start_ns,
            "Return": end,
        });
        writeln!(out, "{operation}")?;
    }
    Ok(())
}

/// A Jepsen process has one operation at a time, and ends after an unknown outcome. A pipelining
/// client becomes several processes.
fn write_events(entries: &[HistoryEntry], out: &mut impl Write) -> io::Result<()> {
    let events = entries
        .iter()
        .enumerate()
        .flat_map(|(id, entry)| [(entry.start_ns, false, id), (entry.end_ns, true, id)]);
    let mut events = Vec::from_iter(events);
    events.sort_unstable();

    let mut processes = vec![0; entries.len()];
    let mut idle_processes = Vec::new();
    let mut new_processes = 0u64..;
    for (index, (time, is_end, id)) in events.into_iter().enumerate() {
        let HistoryEntry { op, key, value, outcome, .. } = entries[id];
        let process = &mut processes[id];
        let function = if op == HistoryOp::Write { "write" } else { "read" };
        let kind = match outcome {
            _ if !is_end => "invoke",
            Outcome::Ok => "ok",
            Outcome::Unknown if op == HistoryOp::Write => "info",
            _ => "fail",
        };

        match kind {
            "invoke" => {
                let free_process = idle_processes.pop().or_else(|| new_processes.next());
                *process = free_process.expect("the range has no end");
            }
            "info" => {}
            _ => idle_processes.push(*process),
        }

        let value =
            if op == HistoryOp::Write || kind == "ok" { value.to_string() } else { "nil".into() };
        writeln!(
            out,
            "{{:index {index}, :time {time}, :type :{kind}, :process {process}, :f :{function}, \
             :value [{key} {value}]}}"
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_write_never_ends_and_retires_its_process() {
        let op = HistoryOp::Write;
        let outcome = Outcome::Unknown;
        let first = HistoryEntry {
            client: 0,
            op,
            key: 7,
            value: 5,
            start_ns: 1,
            end_ns: 2,
            outcome,
            revision: 0,
        };
        let read = HistoryEntry {
            op: HistoryOp::Read,
            start_ns: 3,
            end_ns: 4,
            outcome: Outcome::Ok,
            ..first
        };
        let export = |format| {
            let mut out = Vec::new();
            write(
                vec![first, read, HistoryEntry { op: HistoryOp::LocalRead, ..read }],
                format,
                &mut out,
            )
            .unwrap();
            String::from_utf8(out).unwrap()
        };
        let events = "{:index 0, :time 1, :type :invoke, :process 0, :f :write, :value [7 5]}\n\
                      {:index 1, :time 2, :type :info, :process 0, :f :write, :value [7 5]}\n\
                      {:index 2, :time 3, :type :invoke, :process 1, :f :read, :value [7 nil]}\n\
                      {:index 3, :time 4, :type :ok, :process 1, :f :read, :value [7 5]}\n";
        assert_eq!(export(Format::Edn), events);
        assert!(export(Format::Porcupine).contains(&format!("\"Return\":{}", i64::MAX)));
    }
}
