//! Deliberate bugs, to prove that the simulator finds them. They exist only under the cargo feature `planted`;
//! without it `is` is a constant `false` and the branch is gone from what ships.
//!
//! A bug stands where the mistake would be made: `if planted::is(Bug::AckBeforeFlush) { .. }`. One world runs on
//! one thread, so the choice is the thread's own.

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A mistake that somebody could make, by the name that `--bug` takes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            pub const ALL: &'static [Bug] = &[$(Bug::$bug),*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Bug::$bug => $name,)*
                }
            }
        }
    };
}

bugs! {
    /// Journal: a batch is called durable when its write starts.
    AckBeforeFlush = "ack-before-flush",
    /// Journal: a slot that fails its checksum is taken for one never written.
    NackCorruptSlot = "nack-corrupt-slot",
    /// Journal: recovery ends the log at the first bad checksum, watermark or not.
    CutAtFirstBadSum = "cut-at-first-bad-sum",
    /// Journal: the acknowledgement does not wait for the header copy.
    AckWithoutHeader = "ack-without-header",
    /// Journal: a valid batch of another index is accepted where it lies.
    SkipPositionCheck = "skip-position-check",
    /// Journal: a batch that does not chain to its predecessor is accepted.
    SkipChainCheck = "skip-chain-check",
    /// Journal: a cut does not wait for writes in flight.
    LateWriteOnReusedSlot = "late-write-on-reused-slot",
    /// Journal: a completion of an earlier epoch counts for this one.
    SkipCompletionFence = "skip-completion-fence",
    /// Journal: a failed write is taken for done.
    ForgiveFailedFlush = "forgive-failed-flush",
    /// Journal: marks are reported durable before they are.
    MarkBeforeFlush = "mark-before-flush",
    /// Journal: recovery takes the oldest valid superblock copy, not the newest.
    OldestSuperblock = "oldest-superblock",
    /// Journal: recovery takes every damaged slot for one that power loss tore.
    IgnoreWatermark = "ignore-watermark",
    /// Journal: a segment's frames are taken to end at the first slot without one.
    EndAtFirstGap = "end-at-first-gap",
    /// Journal: the log is read while writes of the process before may still land.
    ReadBeforeLanded = "read-before-landed",
    /// Journal: each generation of the superblock overwrites the one before.
    OverwriteSuperblock = "overwrite-superblock",
    /// Journal: each opening of a directory promises a new epoch.
    PromiseAtOpen = "promise-at-open",
    /// Journal: durable means "this write is", though an earlier one is still under way.
    AckWithGap = "ack-with-gap",
    /// Store: segments are recycled above the point that was asked for.
    RecycleTooMuch = "recycle-too-much",
    /// Store: a repaired batch is whole in memory only.
    RepairInMemory = "repair-in-memory",
    /// Order: a snapshot that does not load is removed before another is loaded.
    DropBeforeLoaded = "drop-before-loaded",
    /// Agreement: a start removes the snapshots beside the log's own unread.
    DebrisUnread = "debris-unread",
    /// Store: a snapshot is called verified without the read-back.
    SkipReadBack = "skip-read-back",
    /// Agreement: the history epoch is raised before its data is durable.
    HistoryBeforeData = "history-before-data",
    /// Agreement: a candidate is answered before the promise is durable.
    PromiseBeforeFlush = "promise-before-flush",
    /// Agreement: one vote per candidate instead of one per epoch.
    VoteTwice = "vote-twice",
    /// Agreement: a node whose disk was wiped votes as if it had lost nothing.
    VoteAfterWipe = "vote-after-wipe",
    /// Agreement: votes compare `promised` instead of the history.
    VoteByPromise = "vote-by-promise",
    /// Agreement: a candidate with a shorter log of the same epoch gets the vote.
    VoteForShorter = "vote-for-shorter",
    /// Agreement: entries of earlier epochs are committed by counting copies.
    CountOldEpochs = "count-old-epochs",
    /// Agreement: match positions survive a change of epoch.
    KeepMatches = "keep-matches",
    /// Agreement: acknowledgements count whatever epoch they carry.
    SkipAckEpoch = "skip-ack-epoch",
    /// Agreement: commits are counted by the configuration before the one in force.
    CountWrongConfig = "count-wrong-config",
    /// Agreement: learners count.
    CountLearners = "count-learners",
    /// Agreement: a truncated configuration stays in force.
    KeepTruncatedConfig = "keep-truncated-config",
    /// Agreement: a second change is proposed while the first is not committed.
    TwoChangesAtOnce = "two-changes-at-once",
    /// Agreement: a slot that is proven absent gets an empty batch of the epoch before.
    FillAbsentSlot = "fill-absent-slot",
    /// Agreement: whoever has lost its state never leads, though it alone can complete the others' logs.
    LeadWithStateOnly = "lead-with-state-only",
    /// Agreement: what was lost on its way to a follower, or what it lacked from the start, is not sent again.
    NeverResend = "never-resend",
    /// Agreement: a follower commits what the leader has, though its own log may differ.
    CommitUnmatched = "commit-unmatched",
    /// Agreement: the leader sends no check of the entry before.
    SkipPrevCheck = "skip-prev-check",
    /// Agreement: a read index is answered without asking anybody.
    ReadWithoutQuorum = "read-without-quorum",
    /// Agreement: the epoch is not looked at again when a read index returns.
    SkipReadEpoch = "skip-read-epoch",
    /// Agreement: a read index is answered before this epoch's first batch is committed.
    ReadBeforeOpen = "read-before-open",
    /// Agreement: answers to probes sent before the ticket count for it.
    CountEarlyProbes = "count-early-probes",
    /// Agreement: the lease goes on after an heir was told to take over.
    LeaseOutlivesTransfer = "lease-outlives-transfer",
    /// Agreement: a leader's end, once heard of, ends what binds this node to it.
    LeaseIgnoresHint = "lease-ignored-by-hints",
    /// Agreement: a node that has just started is not bound by what it may have heard before.
    LeaseForgottenByRestart = "lease-forgotten-by-restart",
    /// Agreement: whoever has the link's other end is listened to, member or not.
    HearStrangers = "hear-strangers",
    /// Agreement: members that this node's own log does not name yet are not listened to.
    DeafToNewMembers = "deaf-to-new-members",
    /// Apply: batches are applied when appended, not when committed.
    ApplyUncommitted = "apply-uncommitted",
    /// Apply: reads are answered at once, before their ticket is applied.
    SkipReadWait = "skip-read-wait",
    /// Apply: a snapshot names another index than the one that its state is of.
    SnapshotWrongIndex = "snapshot-wrong-index",
    /// A snapshot counts for the cluster while this node's log does not reach as far on its disk.
    SnapshotBeforeLog = "snapshot-before-log",
    /// Follower: what has been received is acknowledged as durable.
    AckReceived = "ack-received",
    /// ZooKeeper door: events and replies go out in front of a long read that was answered from an earlier state.
    OvertakeLongRead = "overtake-long-read",
    /// Apply: the last good snapshot is removed before the new one is verified.
    PurgeLastSnapshot = "purge-last-snapshot",
    /// Apply: the batch behind a loaded snapshot is left out.
    SkipAfterSnapshot = "skip-after-snapshot",
    /// Apply: a request that its client sends again is carried out again.
    ForgetRequests = "forget-requests",
    /// Apply: a command that its edge sends again is applied again.
    ApplyTwice = "apply-twice",
    /// Apply: a node's boots are told apart by their numbers, which begin with a clock.
    FenceByClock = "fence-by-clock",
    /// Apply: something of this node's own gets into the state.
    ApplyOwnClock = "apply-own-clock",
    /// State machine: a command does what this build's newest level says, not what the cluster has agreed on.
    ApplyOwnLevel = "apply-own-level",
    /// Tree: whether a session has moved, or is over, is not looked at when its write is applied.
    WriteAfterMove = "write-after-move",
    /// Tree: a session that runs out leaves its ephemerals.
    KeepEphemerals = "keep-ephemerals",
    /// Tree: watchers are told of what a failed multi had done before it failed.
    TellFailedMulti = "tell-failed-multi",
    /// Tree: a failed multi that had deleted a node leaves its list of access without this user.
    ForgetListUser = "forget-list-user",
    /// Tree: sequential names are numbered by the children that there are, not by those that there have been.
    NumberByChildren = "number-by-children",
    /// Tree: ephemerals that go with their session stay in the usage of their quota.
    KeepQuotaUsage = "keep-quota-usage",
    /// Tree: which paths have quotas is not worked out again after a load.
    LoseQuotasByLoad = "lose-quotas-by-load",
    /// Tree: a TTL node that was written while its end was on the way goes nevertheless.
    ReapWritten = "reap-written",
    /// Timers: a new leader goes on from what it had heard as a follower.
    RestartNoTimers = "restart-no-timers",
    /// Apply: sessions count from when the epoch began, in a state that lacks what was decided before.
    LeadBeforeOpen = "lead-before-open",
    /// Tree: a session that has come back while its end was on the way ends nevertheless.
    ExpireReturned = "expire-returned",
    /// Order: signs of life of other nodes' sessions do not reach the leader.
    LoseTouches = "lose-touches",
    /// Timers: nobody runs out whom a leader has not heard itself.
    ExpireOnlyHeard = "expire-only-heard",
    /// Order: a node that hears no leader goes on to serve its clients.
    ServeCutOff = "serve-cut-off",
    /// Apply: outcomes reach an edge before the changes that they caused.
    RepliesBeforeEvents = "replies-before-events",
    /// ZooKeeper door: of several who watch a path the last one is not told.
    ForgetOneWatch = "forget-one-watch",
    /// ZooKeeper door: events of a node go to those who may not read it, too.
    TellTheBarred = "tell-the-barred",
    /// ZooKeeper door: watches are set anew without a look at what was missed.
    MissedUntold = "missed-untold",
    /// ZooKeeper door: a sync is answered by this node alone.
    LocalSync = "local-sync",
    /// Etcd door: a renewal is acknowledged before it is in the log.
    RenewAtOnce = "renew-at-once",
    /// Etcd door: watches are said to be at a revision whose events are still on their way.
    ProgressAhead = "progress-ahead",
    /// Etcd door: a revision that is read from history in parts is told in parts.
    SplitRevision = "split-revision",
    /// Etcd door: a range is read from this node as it is, whatever was asked.
    LocalRange = "local-range",
    /// Etcd door: a write of which nobody knows what has become is said to be refused.
    UnknownRefused = "unknown-refused",
    /// Etcd door: a lock is given to whoever asks, though others hold it or came before.
    LockPastOthers = "lock-past-others",
    /// Etcd door: the first part of a long range is told as all of it.
    CutLongRange = "cut-long-range",
    /// Etcd door: what a watch leaves out is told if it comes from history.
    UnfilteredHistory = "unfiltered-history",
    /// Etcd door: events do not say what was there before.
    UntoldBefore = "untold-before",
    /// Etcd door: a transaction is said to have succeeded whichever way its compares went.
    SaySucceeded = "say-succeeded",
    /// Watches: one is live after its first slice of history, whatever follows that.
    LiveTooSoon = "live-too-soon",
    /// Etcd door: who takes events in parts is told after the last one that more follow.
    NoLastPart = "no-last-part",
    /// Consul door: a default read is answered by this node as it is.
    ReadKeyHere = "read-key-here",
    /// Consul door: a write of which nobody knows what has become is said not to be done.
    LostIsUndone = "lost-is-undone",
    /// Catalog: a key is swapped whatever index it has.
    SwapBlindly = "swap-blindly",
    /// Catalog: the count of a lock begins anew when it is given up.
    LockCountFalls = "lock-count-falls",
    /// Catalog: a lock is given to whoever asks, though another session has it.
    LockOverOthers = "lock-over-others",
    /// Consul door: a service's health is said to have the index of its newest instance.
    IndexByRows = "index-by-rows",
    /// Consul door: a check that is refreshed is answered for by this server alone.
    RefreshHere = "refresh-here",
    /// Consul door: a session lives for its time to live, and not for twice as long.
    SessionAsAsked = "session-as-asked",
    /// Consul door: every server probes every check.
    ProbeAll = "probe-all",
    /// Catalog: who waits for a service is not told of its changes.
    UntoldService = "untold-service",
    /// Catalog: after a load nobody waits for refreshes of checks.
    LoseBeatsByLoad = "lose-beats-by-load",
    /// Catalog: after a load sessions live for ever.
    LoseSpansByLoad = "lose-spans-by-load",
    /// Catalog: a lock is given to a session that is over.
    LockForTheDead = "lock-for-the-dead",
    /// Catalog: a session that ends keeps its locks.
    KeepLocks = "keep-locks",
    /// Catalog: the checks of a server that dies stay its own.
    KeepOwners = "keep-owners",
    /// Machine: the stored result of a request depends on whether its client waits on this node.
    ResultByWaiter = "result-by-waiter",
    /// Core: a snapshot's results are taken for those of the requests behind them.
    ShiftResults = "shift-results",
    /// Core: a request of a session that is over is carried out.
    ServeGoneSession = "serve-gone-session",
    /// Kv: a transaction's compares are judged by the state before the last change.
    StaleGuard = "stale-guard",
    /// Kv: a lease runs for the time that was asked for, not for what was granted.
    LeaseAsAsked = "lease-as-asked",
    /// Kv: a lease that runs out leaves its keys.
    KeepLeaseKeys = "keep-lease-keys",
    /// Kv: a key that goes from one lease to another is not noted with the new one.
    MissAttachment = "miss-attachment",
    /// Kv: compaction frees deletions that reads at a later revision than the compacted one must still see behind.
    FreeReadable = "free-readable",
    /// Kv: a range that takes several turns goes on behind the key at which it stopped.
    SkipKeyBetweenTurns = "skip-key-between-turns",
    /// Kv: what a deletion has done in one turn is committed before the next.
    DeleteByTurns = "delete-by-turns",
    /// Native door: a watch that is opened again begins behind the revision that it asks for.
    ResumeBehind = "resume-behind",
    /// Native door: watches go on as if the state had not been replaced by a snapshot.
    JumpUntold = "jump-untold",
    /// Native door: what a client has seen on another server is not looked at.
    ForgetSeen = "forget-seen",
    /// etcd door: an abandoned lock call removes its key with the rights of the server, even if it was refused.
    CleanUpAsServer = "clean-up-as-server",
    /// Consul door: prepared queries show their token to every reader.
    ShowQueryToken = "show-query-token",
    /// Native door: a keep-alive renews the lease before the rights are checked.
    RenewBeforeRights = "renew-before-rights",
    /// Kv: leases are listed for users without rights on their keys.
    ListAllLeases = "list-all-leases",
    /// Peer port: the shared secret is enough to change the members.
    ObeyRemovedMember = "obey-removed-member",
    /// Admin port: every local user may read protected data.
    OpenAdminData = "open-admin-data",
    /// Consul door: patterns have no size limit and are compiled for each request.
    UnboundedPatterns = "unbounded-patterns",
    /// HTTP/2: each new initial window size visits every stream.
    WindowPerStream = "window-per-stream",
    /// Kv: each put of a transaction checks the rights on all keys of its lease.
    LeaseCheckPerPut = "lease-check-per-put",
    /// Import: each member draws its own secret for the tokens.
    RandomImportSecret = "random-import-secret",
    /// Start: a node applies nothing until it has contact with a leader.
    ForgetDecided = "forget-decided",
}

#[cfg(feature = "planted")]
mod chosen {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        /// The variable `QUORATE_BUG` plants a bug in all threads of a process.
        static CHOSEN: Cell<Option<Bug>> =
            Cell::new(std::env::var("QUORATE_BUG").ok().and_then(|name| Bug::from_name(&name)));
    }

    /// From here on this thread's code has this bug, or none.
    pub fn choose(bug: Option<Bug>) {
        CHOSEN.set(bug);
    }

    /// Whether this thread's code has this bug.
    pub fn is(bug: Bug) -> bool {
        CHOSEN.get() == Some(bug)
    }
}

#[cfg(feature = "planted")]
pub use chosen::{choose, is};

/// What ships has no planted bug.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub const fn is(_: Bug) -> bool {
    false
}

/// Does nothing in a build without planted bugs.
#[cfg(not(feature = "planted"))]
pub fn choose(_: Option<Bug>) {}

/// Whether this build contains the planted bugs.
pub const ENABLED: bool = cfg!(feature = "planted");

impl Bug {
    /// Whether `scripts/searches` finds this bug. `quorate-sim` finds all others.
    pub fn is_of_searches(self) -> bool {
        (Bug::CleanUpAsServer as usize..=Bug::RandomImportSecret as usize).contains(&(self as usize))
    }

    /// It takes worlds with ZooKeeper sessions to find it.
    pub fn is_of_sessions(self) -> bool {
        matches!(
            self,
            Bug::WriteAfterMove
                | Bug::KeepEphemerals
                | Bug::RestartNoTimers
                | Bug::LeadBeforeOpen
                | Bug::ExpireReturned
                | Bug::LoseTouches
                | Bug::ExpireOnlyHeard
                | Bug::ServeCutOff
                | Bug::RepliesBeforeEvents
                | Bug::ForgetOneWatch
                | Bug::MissedUntold
                | Bug::LocalSync
        )
    }

    /// It takes worlds in which clients are held against the decided log.
    pub fn is_of_etcd(self) -> bool {
        matches!(
            self,
            Bug::RenewAtOnce
                | Bug::ProgressAhead
                | Bug::SplitRevision
                | Bug::LocalRange
                | Bug::UnknownRefused
                | Bug::LockPastOthers
                | Bug::CutLongRange
                | Bug::UnfilteredHistory
                | Bug::UntoldBefore
                | Bug::SaySucceeded
                | Bug::LiveTooSoon
                | Bug::NoLastPart
        )
    }

    /// It takes worlds with clients of the Consul door.
    pub fn is_of_consul(self) -> bool {
        matches!(
            self,
            Bug::ReadKeyHere
                | Bug::LostIsUndone
                | Bug::SwapBlindly
                | Bug::LockCountFalls
                | Bug::LockOverOthers
                | Bug::IndexByRows
                | Bug::RefreshHere
                | Bug::SessionAsAsked
                | Bug::ProbeAll
                | Bug::UntoldService
                | Bug::LoseBeatsByLoad
                | Bug::LoseSpansByLoad
                | Bug::LockForTheDead
                | Bug::KeepLocks
                | Bug::KeepOwners
        )
    }

    pub fn is_of_realms(self) -> bool {
        matches!(
            self,
            Bug::ResultByWaiter
                | Bug::ShiftResults
                | Bug::ServeGoneSession
                | Bug::StaleGuard
                | Bug::LeaseAsAsked
                | Bug::KeepLeaseKeys
                | Bug::MissAttachment
                | Bug::FreeReadable
                | Bug::SkipKeyBetweenTurns
                | Bug::DeleteByTurns
                | Bug::ResumeBehind
                | Bug::JumpUntold
                | Bug::ForgetSeen
                | Bug::TellFailedMulti
                | Bug::ForgetListUser
                | Bug::NumberByChildren
                | Bug::KeepQuotaUsage
                | Bug::LoseQuotasByLoad
                | Bug::ReapWritten
                | Bug::TellTheBarred
                | Bug::OvertakeLongRead
        )
    }

    /// The bug of this name.
    pub fn from_name(name: &str) -> Option<Bug> {
        Bug::ALL.iter().copied().find(|bug| bug.name() == name)
    }
}
