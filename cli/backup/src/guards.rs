//! The safety mechanisms of a backup repository. The model test disables each in turn, and must then fail. Outside
//! tests, all are always enabled.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guard {
    /// Retention does not delete a snapshot that a reader has pinned.
    SnapshotPins,
    /// Expired objects are deleted only after a grace period.
    GracePeriod,
    /// A request that failed is sent again.
    Retries,
    /// A snapshot expires only if the ledger's clock confirms its age.
    LedgerClock,
    /// A snapshot expires only if the local clock confirms its age.
    LocalClock,
    /// A single unusually long interval between snapshots does not count towards their age.
    LongPauseExclusion,
    /// A writer does not start while another writer is running.
    WriterClaim,
    /// A writer that has been replaced can no longer modify the repository.
    WriterFencing,
    /// A source node must have the incarnation that the repository has recorded.
    IncarnationCheck,
    /// A source node's history must contain the repository's newest head.
    AncestryCheck,
    /// A source node that has pruned the repository's newest head must be identified by its incarnation or its
    /// cluster's members.
    MembershipCheck,
    /// A node is checked again when its snapshot is complete.
    RecheckAfterSnapshot,
}

#[cfg(test)]
thread_local! {
    pub(crate) static DISABLED: std::cell::Cell<Option<Guard>> = const { std::cell::Cell::new(None) };
}

impl Guard {
    #[cfg(not(test))]
    pub(crate) const fn is_enabled(self) -> bool {
        true
    }

    #[cfg(test)]
    pub(crate) fn is_enabled(self) -> bool {
        DISABLED.get() != Some(self)
    }
}
