//! The outcome of processing a line of a trade file.

/// The status of a line after its file has been processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LineStatus {
    /// A dry run found that the line would be executed.
    DryRunPassed,
    /// The line has settled.
    Settled,
    /// The line is waiting for the counterparty.
    AwaitingCounterparty,
    /// The line cannot settle, because it has a future date, is on hold or is cancelled.
    NotDue,
    /// The line failed with an error.
    Failed,
}

impl LineStatus {
    /// Returns the human-readable name of the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::DryRunPassed => "understood",
            Self::Settled => "settled",
            Self::AwaitingCounterparty => "open",
            Self::NotDue => "not due",
            Self::Failed => "failed",
        }
    }
}

/// The reason why a line has not settled. Covers only reasons that have an ISO 20022 code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnsettledReason {
    /// The settlement date is in the future.
    FutureDate,
    /// The line is on hold.
    Held,
    /// The line is cancelled.
    Cancelled,
    /// The line's reference is already used for something else, or is unknown.
    InvalidReference,
    /// The line's party has insufficient funds.
    PartyInsufficientFunds,
    /// The counterparty has insufficient funds.
    CounterpartyInsufficientFunds,
    /// The counterparty instructed the same trade under a different reference.
    ReferenceMismatch,
    /// The counterparty instructed different terms.
    TermsMismatch(TradeDifference),
}

/// The first difference between the two sides of a trade, from the perspective of the line's party.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TradeDifference {
    /// The two sides name different parties.
    Counterparty,
    /// One side is against payment and the other is free of payment.
    PaymentType,
    /// The sides disagree on which party delivers and which receives.
    Direction,
    /// The sides disagree on the asset that the party delivers.
    DeliveredAsset,
    /// The sides disagree on the asset that the party receives.
    ReceivedAsset,
    /// The sides disagree on both the delivered and the received quantity.
    BothQuantities,
    /// The sides disagree on the quantity that the party delivers.
    DeliveredQuantity,
    /// The sides disagree on the quantity that the party receives.
    ReceivedQuantity,
    /// The sides disagree on whether the quantity is a face amount.
    UnitsVersusFaceAmount,
    /// The sides disagree on the settlement date.
    SettlementDate,
}

/// The status of a queued line that has not settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueuedStatus {
    /// The instruction needs approval by a second user.
    AwaitingApproval,
    /// The instruction is on hold until it is released.
    OnHold,
    /// The instruction is waiting for its settlement date.
    NotDue,
    /// The instruction is waiting for the counterparty's matching instruction.
    Unmatched,
    /// The instruction has insufficient funds, and settles when they arrive.
    InsufficientFunds,
    /// Settlement is in progress.
    Settling,
    /// The instruction was cancelled.
    Cancelled,
    /// The instruction's last settlement day has passed.
    Expired,
}

impl QueuedStatus {
    /// All statuses, in lifecycle order.
    pub const ALL: [Self; 8] = [
        Self::AwaitingApproval,
        Self::OnHold,
        Self::NotDue,
        Self::Unmatched,
        Self::InsufficientFunds,
        Self::Settling,
        Self::Cancelled,
        Self::Expired,
    ];

    /// Returns the human-readable name of the status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::AwaitingApproval => "awaiting approval",
            Self::OnHold => "on hold",
            Self::NotDue => "not due",
            Self::Unmatched => "unmatched",
            Self::InsufficientFunds => "lacking funds",
            Self::Settling => "settling",
            Self::Cancelled => "cancelled",
            Self::Expired => "expired",
        }
    }
}

/// The details that the response file reports for a queued line that has not settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueuedOutcome {
    /// The status of the queued instruction.
    pub status: QueuedStatus,
    /// Whether the counterparty's matching instruction has been found. `None` if no match is required.
    pub is_matched: Option<bool>,
    /// Whether the hold or the shortfall of funds is on the counterparty's side.
    pub is_caused_by_counterparty: bool,
}

/// The outcome that the response file reports for a line.
#[derive(Debug, Clone)]
pub struct LineOutcome {
    /// The status of the line.
    pub status: LineStatus,
    /// The queue status, if the line was queued. Takes precedence over `status`.
    pub queued_outcome: Option<QueuedOutcome>,
    /// A description of how the line was interpreted, or the error message.
    pub detail: String,
    /// The error code.
    pub error_code: Option<u16>,
    /// The reason why the line has not settled.
    pub reason: Option<UnsettledReason>,
    /// Whether the line may have taken effect even though it is reported as failed.
    pub is_outcome_unknown: bool,
    /// Whether the line may duplicate an earlier settlement whose reference the ledger has pruned. If so, `detail` ends
    /// with a warning.
    pub may_be_duplicate: bool,
    /// The transaction id of the line's latest event, and the event's time in RFC 3339 format.
    pub transaction_id_and_time: Option<(String, String)>,
    /// The amounts that the ledger recorded, if the line's reference has settled. The line itself may still have
    /// failed.
    pub settled_amounts: Option<SettledAmounts>,
}

/// The legs of a settlement as the line's party sees them. Assets are named by their symbols.
#[derive(Debug, Clone, Default)]
pub struct SettledAmounts {
    /// The amount that the party delivered.
    pub delivered: Option<crate::TextAmount>,
    /// The amount that the party received.
    pub received: Option<crate::TextAmount>,
}
