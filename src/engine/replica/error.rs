//! The errors of proposals and membership changes.

/// Why a proposal was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this node is not the leader")]
    NotLeader,
    #[error("the leader has not committed anything in its epoch yet; try again shortly")]
    NoCommitInEpoch,
    #[error("another membership change is in progress; wait until it is committed")]
    ChangePending,
    #[error(
        "a plan takes at most {} steps; request fewer changes at once",
        quorate_base::STEPS_MAX
    )]
    TooManySteps,
    #[error("a cluster has at most {} members", quorate_base::MEMBERS_MAX)]
    TooManyMembers,
    #[error("members change one voter at a time, and one must remain")]
    InvalidVoterChange,
    #[error("the log is full; wait for the next checkpoint, and see /status if it is delayed")]
    LogFull,
    #[error("a leadership transfer is in progress")]
    TransferInProgress,
    #[error("no such member, or it is not ready")]
    MemberNotReady,
    #[error(
        "too few of the remaining voters respond; start them first, or remove one that is down"
    )]
    WouldLoseQuorum,
}
