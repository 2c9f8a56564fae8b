//! The errors of the mover's tasks and commands. The status report shows them to the operator.

use std::io;
use std::rc::Rc;

use quorate_base::Nanos;
use quorate_frames::reply::Status;
use quorate_kv::ops::KEY_MAX;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of a call to an etcd member.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{url}: {text}")]
pub struct CallError {
    pub url: Rc<str>,
    /// The server's message, or a description of the broken connection.
    pub text: String,
}

impl CallError {
    pub fn timed_out(url: Rc<str>) -> CallError {
        CallError { url, text: "it does not respond in time".into() }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    // Calls to etcd.
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("no etcd member responds")]
    NoMember,
    #[error("etcd does not respond in time")]
    SourceTimeout,
    #[error("etcd has not confirmed the alarm")]
    FenceUnconfirmed,

    // Commands for this cluster's log.
    #[error("{0}")]
    Rejected(Status),
    #[error("the step does not fit the phase or the revision of this cluster")]
    StaleCommand,
    #[error("this node is no longer the leader")]
    LeadershipLost,
    #[error("another node has taken over the move")]
    ClaimLost,
    #[error("this node has not taken over the move yet; try again")]
    NotClaimed,
    #[error("this node has not returned a read view of its keys")]
    NoReadView,
    #[error("the copy cannot be verified now: {0}")]
    Unreadable(String),

    // Loading and following.
    #[error("the snapshot cannot be stored in the data directory: {0}")]
    Spool(io::Error),
    #[error("etcd's snapshot cannot be read: {0}")]
    Snapshot(#[from] crate::bolt::Error),
    #[error("the snapshot from {0} does not match its checksum")]
    SnapshotChecksum(Rc<str>),
    #[error(
        "revision {revision} has a key of {key_bytes} bytes with a value of {value_bytes}. The \
         limits are {KEY_MAX} and {limit} bytes: delete it, and compact etcd beyond that deletion"
    )]
    ChangeTooLarge { revision: u64, key_bytes: usize, value_bytes: usize, limit: usize },
    #[error("etcd's users and roles take more than {limit} bytes; use `quorate import etcd`")]
    UsersTooLarge { limit: usize },
    #[error("{0} has ended the watch")]
    WatchEnded(Rc<str>),
    #[error("{url} has cancelled the watch: {}", .reason.escape_debug())]
    WatchCancelled { url: Rc<str>, reason: String },
    #[error("{url} sent revision {revision} after {previous}")]
    RevisionGap { url: Rc<str>, revision: u64, previous: u64 },
    #[error("the watch has delivered no changes, although etcd is ahead")]
    WatchStalled,
    #[error("{0} does not respond, or has no leader")]
    MemberLost(String),
    #[error("the copy is behind")]
    CopyBehind,
    #[error("{0} has not reported its compaction revision")]
    NoCompactRevision(Rc<str>),

    // Verification and reverse replication.
    #[error("the compaction revisions differ for the moment")]
    CompactionsDiffer,
    #[error("a page of the history cannot be read; replication resumes after its repair")]
    UnreadableHistory,
    #[error("etcd had revision {0} already")]
    AlreadyReplayed(u64),
    /// etcd has changes that did not come from this cluster, or it can never accept the next
    /// revision. This error ends reverse replication.
    #[error("{0}")]
    Diverged(String),

    // The operator's commands.
    /// The problems that a check has found, or the conditions that block a step.
    #[error("{}", .0.join("\n"))]
    Blocked(Vec<String>),
    #[error("`move-servers` names this cluster itself; name the client URLs of etcd's members")]
    SourceIsSelf,
    #[error(
        "`move-servers` leads to the cluster {cluster_id:x}, but the move began with \
         {expected_id:x}; correct it, or see `quorate move status` if etcd was replaced"
    )]
    OtherCluster { cluster_id: u64, expected_id: u64 },
    #[error("no move has been started; run `quorate move start`")]
    NotStarted,
    #[error("this step is not possible while this cluster is {0}")]
    WrongPhase(&'static str),
    #[error(
        "etcd is still the primary: switch first, or pass --detach to end the move with two \
         separate clusters"
    )]
    NotSwitched,
    #[error("etcd is still sealed from the last switch; try again when it responds")]
    StillSealed,
    #[error(
        "another quorate cluster is switching from this etcd; if it is not, delete etcd's role \
         {0:?} and try again"
    )]
    SealLocked(String),
    #[error(
        "verification has failed meanwhile, or a connection to etcd was lost; try again after the \
         next verification"
    )]
    NotVerified,
    #[error("etcd's data is in doubt; try again after the next verification")]
    SourceInDoubt,
    #[error("etcd's users have just changed; try again")]
    UsersChanged,
    #[error("etcd is {0} revisions behind; lower the load until it has caught up")]
    Backlog(u64),
    #[error(
        "it has not completed within {} ms; try again, or raise --max-pause-ms",
        .0.as_millis()
    )]
    PauseExceeded(Nanos),
    #[error("{0}; see `quorate move status` for what has taken effect")]
    Interrupted(Box<Error>),
    #[error("{step}: {cause}")]
    Step { step: String, cause: Box<Error> },
    #[error("{cause}. This cluster is {phase} now")]
    Aborted { cause: Box<Error>, phase: &'static str },
    #[error("{0}. etcd is the primary, and writes resume as soon as it responds")]
    NotReopened(Box<Error>),
}
