//! A thread-safe mailbox that passes operator commands to a node's mover and returns status
//! reports.

use std::sync::{Mutex, MutexGuard};

use quorate_base::Nanos;
use serde_json::{Value, json};

use crate::mover::error::{Error, Result};

/// The reason why a command is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("the steps are check, start, rehearse, switch, back, finish and compare")]
    UnknownStep,
    #[error("max-pause-ms: a number from 1 to 4000")]
    InvalidPause,
    #[error("one-in: a number, or 0 to stop")]
    InvalidSampleInterval,
    #[error("this node is not the leader; try again")]
    NotLeader,
    #[error("another step of the move is in progress; see `quorate move status`")]
    Busy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveCommand {
    Check,
    Start {
        restart: bool,
    },
    Rehearse,
    /// Makes this cluster the primary.
    Switch {
        overrides: Overrides,
        pause_max: Nanos,
    },
    /// Makes etcd the primary again. Like a switch, this rollback is aborted if it pauses writes
    /// for longer than `pause_max`.
    Back {
        pause_max: Nanos,
    },
    /// Ends the move. `detach` must be true to end it while etcd is still the primary.
    Finish {
        detach: bool,
    },
    /// Compares one in `sample_interval` reads with etcd. An interval of 0 stops the comparison.
    Compare {
        sample_interval: u32,
    },
}

/// What the operator has confirmed for a switch, because the mover cannot check it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overrides {
    /// Other clients may still have streams on etcd.
    pub ignore_clients: bool,
    /// Other clients cannot reach etcd's client port.
    pub is_port_closed: bool,
    /// No other client has a certificate with the common name `root`.
    pub has_no_root_cert: bool,
}

impl Overrides {
    pub const NONE: Overrides =
        Overrides { ignore_clients: false, is_port_closed: false, has_no_root_cert: false };
    pub const IGNORE_CLIENTS: Overrides = Overrides { ignore_clients: true, ..Overrides::NONE };
}

impl MoveCommand {
    /// The default limit on how long a switch or rollback pauses writes. It leaves time to abort
    /// and resume writes within one second.
    pub const PAUSE_MAX: Nanos = crate::mover::ms(900);
    pub const SWITCH: MoveCommand =
        MoveCommand::Switch { overrides: Overrides::NONE, pause_max: MoveCommand::PAUSE_MAX };
    pub const BACK: MoveCommand = MoveCommand::Back { pause_max: MoveCommand::PAUSE_MAX };

    /// Parses a command from an admin request. `name` is the step, such as `switch`, and `query` is
    /// the URL's query string.
    pub fn parse(name: &str, query: &str) -> Result<MoveCommand, CommandError> {
        let has_flag = |word| query.split('&').any(|param| param == word);
        let pause_max = match query
            .split('&')
            .find_map(|param| param.strip_prefix("max-pause-ms="))
            .map(str::parse)
        {
            None => MoveCommand::PAUSE_MAX,
            Some(Ok(millis @ 1..=4000)) => Nanos::from_millis(millis),
            Some(_) => return Err(CommandError::InvalidPause),
        };

        Ok(match name {
            "check" => MoveCommand::Check,
            "start" => MoveCommand::Start { restart: has_flag("reload") },
            "rehearse" => MoveCommand::Rehearse,
            "switch" => MoveCommand::Switch {
                overrides: Overrides {
                    ignore_clients: has_flag("ignore-clients"),
                    is_port_closed: has_flag("port-closed"),
                    has_no_root_cert: has_flag("no-root-cert"),
                },
                pause_max,
            },
            "back" => MoveCommand::Back { pause_max },
            "finish" => MoveCommand::Finish { detach: has_flag("detach") },
            "compare" => {
                let sample_interval =
                    query.strip_prefix("one-in=").and_then(|number| number.parse().ok());
                MoveCommand::Compare {
                    sample_interval: sample_interval.ok_or(CommandError::InvalidSampleInterval)?,
                }
            }
            _ => return Err(CommandError::UnknownStep),
        })
    }
}

#[derive(Default)]
struct MailboxState {
    /// The submitted command, until the mover takes it.
    pending_command: Option<MoveCommand>,
    /// The id, the completed steps and the result of the latest command.
    progress: Value,
    is_leader: bool,
    report: Value,
    sensitive_data: Value,
}

pub struct Mailbox {
    state: Mutex<MailboxState>,
    wake_mover: Box<dyn Fn() + Send + Sync>,
}

impl Mailbox {
    pub fn new(wake_mover: impl Fn() + Send + Sync + 'static) -> Mailbox {
        Mailbox { state: Mutex::default(), wake_mover: Box::new(wake_mover) }
    }

    fn lock(&self) -> MutexGuard<'_, MailboxState> {
        self.state.lock().expect("the lock is not poisoned")
    }

    /// Submits a command. The report shows its progress and `id` in the JSON field `command`.
    pub fn submit(&self, command: MoveCommand, id: u32) -> Result<(), CommandError> {
        let mut state = self.lock();
        if !state.is_leader {
            return Err(CommandError::NotLeader);
        }
        if state.progress["done"] == false {
            return Err(CommandError::Busy);
        }
        state.pending_command = Some(command);
        state.progress = json!({ "id": id, "steps": [], "notes": [], "done": false });
        drop(state);
        (self.wake_mover)();
        Ok(())
    }

    /// Returns the status of the move, which contains no user data.
    pub fn report(&self) -> Value {
        let state = self.lock();
        let mut report = state.report.clone();
        report["command"] = state.progress.clone();
        report
    }

    /// Returns the mismatches that `compare` has found, and the password with which the mover locks
    /// other clients out of etcd.
    pub fn sensitive_data(&self) -> Value {
        self.lock().sensitive_data.clone()
    }

    pub(crate) fn publish(&self, is_leader: bool, report: Value, sensitive_data: Value) {
        let mut state = self.lock();
        state.is_leader = is_leader;
        state.report = report;
        state.sensitive_data = sensitive_data;
    }

    pub(crate) fn take_command(&self) -> Option<MoveCommand> {
        self.lock().pending_command.take()
    }

    fn push(&self, list: &str, item: Value) {
        self.lock().progress[list]
            .as_array_mut()
            .into_iter()
            .for_each(|list| list.push(item.clone()));
    }

    pub(crate) fn record_step(&self, name: &str, duration: Nanos) {
        self.push("steps", json!({ "name": name, "ms": duration.0 as f64 / 1e6 }));
    }

    pub(crate) fn add_note(&self, text: impl Into<String>) {
        self.push("notes", text.into().into());
    }

    /// Completes the current command. On success, `result` holds the duration of the write pause,
    /// if the command paused writes.
    pub(crate) fn finish(&self, result: Result<Option<Nanos>>) {
        let progress = &mut self.lock().progress;
        progress["done"] = true.into();
        match result {
            Ok(pause) => {
                progress["pause_ms"] = pause.map(|pause| pause.0.div_ceil(1_000_000)).into()
            }
            Err(error) => progress["error"] = error.to_string().into(),
        }
    }

    /// Fails the command in progress, if any.
    pub(crate) fn abort(&self, error: Error) {
        if self.take_command().is_some() || self.lock().progress["done"] == false {
            self.finish(Err(Error::Interrupted(error.into())));
        }
    }
}
