//! What became of a line.

/// What became of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LineStatus {
    /// In a dry run: it would be carried out.
    Understood,
    /// It is done.
    Settled,
    /// It waits for the counterparty.
    Open,
    /// Its date has not come, or it is on hold or cancelled. Nobody can settle it.
    NotDue,
    /// It has a problem.
    Failed,
}

impl LineStatus {
    /// As people read it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Understood => "understood",
            Self::Settled => "settled",
            Self::Open => "open",
            Self::NotDue => "not due",
            Self::Failed => "failed",
        }
    }
}

/// Why a line has not settled, as far as ISO 20022 has a code for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineReason {
    /// Its date has not come.
    Later,
    /// It is on hold.
    Held,
    /// It is cancelled.
    Cancelled,
    /// Its reference is used otherwise, or names nothing.
    Reference,
    /// Its party lacks what it has to deliver.
    Lacks,
    /// The counterparty lacks what it has to deliver.
    CounterpartyLacks,
    /// The counterparty states the same trade under another reference.
    OtherReference,
    /// The counterparty states something else.
    Differs(TradeDifference),
}

/// The first thing in which the two sides of a trade differ, as the line's party sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TradeDifference {
    /// Who trades with whom.
    Counterparty,
    /// Whether anything is given in return.
    Payment,
    /// Who delivers and who receives.
    Direction,
    /// The asset that the party gives.
    GivenAsset,
    /// The asset that the party gets.
    ReceivedAsset,
    /// How much the party gives, and how much it gets.
    BothQuantities,
    /// How much the party gives.
    GivenQuantity,
    /// How much the party gets.
    ReceivedQuantity,
    /// Whether the quantity is a face amount.
    QuantityKind,
    /// The settlement date.
    Date,
}

/// Where a line stands that was kept, and has not settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptStatus {
    /// A second person has to approve it.
    AwaitingApproval,
    /// It waits for a release.
    OnHold,
    /// It settles on its date.
    NotDue,
    /// It waits for the counterparty's side.
    Unmatched,
    /// It settles when the funds come.
    LackingFunds,
    /// It is under way.
    Settling,
    /// It was called off.
    Cancelled,
    /// Its last day has passed.
    Expired,
}

impl KeptStatus {
    /// In the order of a life.
    pub const ALL: [Self; 8] = [
        Self::AwaitingApproval,
        Self::OnHold,
        Self::NotDue,
        Self::Unmatched,
        Self::LackingFunds,
        Self::Settling,
        Self::Cancelled,
        Self::Expired,
    ];

    /// As people read it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::AwaitingApproval => "awaiting approval",
            Self::OnHold => "on hold",
            Self::NotDue => "not due",
            Self::Unmatched => "unmatched",
            Self::LackingFunds => "lacking funds",
            Self::Settling => "settling",
            Self::Cancelled => "cancelled",
            Self::Expired => "expired",
        }
    }
}

/// What the answer says about a line that was kept, and has not settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeptOutcome {
    /// Where it stands.
    pub status: KeptStatus,
    /// Whether the counterparty's side is found. `None` if it needs none.
    pub is_matched: Option<bool>,
    /// Whether it is the counterparty that holds it or lacks the funds.
    pub is_counterpartys: bool,
}

/// What the answer says about a line.
#[derive(Debug, Clone)]
pub struct LineOutcome {
    /// What became of it.
    pub status: LineStatus,
    /// If it was kept, this counts instead of `status`.
    pub kept: Option<KeptOutcome>,
    /// What was understood, or the problem.
    pub detail: String,
    /// The number of the problem.
    pub code: Option<u16>,
    /// Why it has not settled.
    pub reason: Option<LineReason>,
    /// Whether it may have happened although it failed.
    pub is_unknown: bool,
    /// Whether its reference may have settled before, and be forgotten. Then the detail ends with a warning.
    pub may_repeat: bool,
    /// The transaction of its last event, and that event's time in RFC 3339.
    pub transaction: Option<(String, String)>,
    /// What the ledger has recorded, if the line's reference has settled. The line itself may have failed.
    pub settled: Option<SettledAmounts>,
}

/// The legs of a settlement as the line's party sees them. Assets are named by their symbols.
#[derive(Debug, Clone, Default)]
pub struct SettledAmounts {
    /// What the party has delivered.
    pub given: Option<crate::WrittenAmount>,
    /// What it has received.
    pub received: Option<crate::WrittenAmount>,
}
