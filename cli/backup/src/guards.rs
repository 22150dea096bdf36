//! Switches for the safety mechanisms of a backup repository. The simulation test disables one mechanism at a time, and
//! checks that it detects the resulting bug. Outside tests, every mechanism is enabled.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Safeguard {
    /// A snapshot is not deleted while a reader has marked it as in use (pinned it).
    SnapshotPins,
    /// Expired objects are deleted only after a grace period.
    GracePeriod,
    /// Failed storage requests are retried.
    Retries,
    /// A snapshot expires only if the ledger's clock confirms its age.
    LedgerClockAgeCheck,
    /// A snapshot expires only if the local clock confirms its age.
    LocalClockAgeCheck,
    /// A snapshot's age does not include the longest gap between snapshots if that gap is unusually long, because the
    /// gap may be a clock jump.
    ClockJumpTolerance,
    /// A backup process does not start writing while another process holds the repository's lease.
    WriterLease,
    /// A writer that has been replaced can no longer modify the repository.
    WriterFencing,
    /// The node being backed up must report the cluster incarnation id that the repository has recorded.
    IncarnationCheck,
    /// The history of the node being backed up must contain the newest head stored in the repository.
    HistoryForkCheck,
    /// The node being backed up must share its incarnation id, or at least one member, with the cluster recorded in the
    /// repository. This check applies if the node has pruned the newest backed-up batch, so that histories cannot be
    /// compared.
    MembershipOverlapCheck,
    /// After a node has sent a snapshot, the writer checks again that the node belongs to the repository's ledger.
    NodeRecheckAfterSnapshot,
}

#[cfg(test)]
thread_local! {
    pub(crate) static DISABLED: std::cell::Cell<Option<Safeguard>> = const { std::cell::Cell::new(None) };
}

impl Safeguard {
    #[cfg(not(test))]
    pub(crate) const fn is_enabled(self) -> bool {
        true
    }

    #[cfg(test)]
    pub(crate) fn is_enabled(self) -> bool {
        DISABLED.get() != Some(self)
    }
}
