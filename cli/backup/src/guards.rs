//! The guards of a repository by name, so that the model test can disable each one and must then fail. In any other build
//! all of them are enabled.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guard {
    /// Retention keeps what a reader has pinned.
    Pins,
    /// What has expired is deleted only after a grace period.
    Grace,
    /// A request that failed is sent again.
    Retries,
    /// Age must be confirmed by the ledger's clock.
    LedgerClock,
    /// Age must be confirmed by this machine's clock.
    LocalClock,
    /// One unusually long pause between snapshots does not count as age.
    Pause,
    /// A writer does not start beside a running one.
    Claim,
    /// A writer that was replaced changes nothing.
    Fence,
    /// A node has to be of the repository's incarnation.
    Incarnation,
    /// A node has to contain the repository's newest head.
    Ancestry,
    /// A node that has forgotten that head has to be known in another way.
    Members,
    /// A node is checked again when its snapshot is complete.
    Recheck,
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
