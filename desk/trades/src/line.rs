//! The format-independent representation of a line in a trade file.

use std::fmt;

use crate::date::CalendarDay;
use crate::fault::LineFault;

/// One entry of a trade file: a table row or an ISO 20022 message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileLine {
    /// The line number at which the row or message begins, starting at 1.
    pub number: u64,
    /// The reference under which the line settles.
    pub reference: Option<String>,
    /// The references that earlier releases derived from the same line, where they differ. The line may already have
    /// settled under one of these references.
    pub earlier_references: Vec<String>,
    /// Whether the line is due for settlement.
    pub due: LineDue,
    /// The operation that the line requests, or the reason why the line is invalid.
    pub order: Result<LineOrder, LineFault>,
    /// The additional identifiers of an ISO 20022 message. `None` for a table row.
    pub message: Option<MessageKeys>,
    /// The terms that apply if the line is queued.
    pub queued_terms: QueuedTerms,
}

/// The additional terms of a line that apply when it is queued until it can settle.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueuedTerms {
    /// The settlement date, even if it is today or in the past.
    pub date: Option<CalendarDay>,
    /// The settlement time in milliseconds since the Unix epoch, if the settlement date has a time and a time zone.
    pub due_at_ms: Option<u64>,
    /// The last day on which the line may settle.
    pub last_day: Option<CalendarDay>,
    /// The funding priority, from 1 (funded first) to 9.
    pub priority: Option<u8>,
    /// Whether the line replaces the earlier instruction with the same reference.
    pub is_amendment: bool,
}

/// The fields that distinguish an ISO 20022 message from other messages about the same trade.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MessageKeys {
    /// The sender's id for the instruction that the message contains or refers to. The line's reference identifies the
    /// trade instead.
    pub instruction: String,
    /// Whether the message has a common id for the trade. If not, the line's reference is the instruction's id.
    pub has_common_id: bool,
    /// The settlement date, on which both sides have to agree.
    pub date: Option<CalendarDay>,
    /// Whether the quantity is a face amount. Both sides of the trade must agree on this.
    pub is_face_amount: bool,
    /// Other names in the message, which must identify the same parties and security as the order.
    pub additional_names: Vec<AdditionalName>,
    /// The id of the instructing party's safekeeping account or wallet.
    pub account: Option<String>,
    /// The instruction to cancel. Present for every cancellation message, even an invalid one.
    pub cancelled: Option<Box<CancelledInstruction>>,
}

/// The details, other than the reference, that a cancellation gives about the instruction to cancel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CancelledInstruction {
    /// The account owner.
    pub party: Option<String>,
    /// Whether the account owner delivers the securities.
    pub delivers: Option<bool>,
    /// The security and its quantity.
    pub securities: Option<WrittenAmount>,
    /// The settlement amount.
    pub cash: Option<WrittenAmount>,
}

/// An additional name for a party or security in an order, such as a party's account. Checking that both names agree
/// requires an address book.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdditionalName {
    /// The path of the element that contains the name.
    pub field: String,
    /// The name as written in the element.
    pub name: String,
    /// The party or security that the name must identify.
    pub role: NameRole,
    /// Whether the name must be in the address book, because an unknown name could indicate a different destination.
    pub must_be_known: bool,
}

/// The role in an order that a name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameRole {
    /// The instructing party.
    Party,
    /// The other party.
    Counterparty,
    /// One of the transferred assets.
    Security,
}

/// Whether a line is due for settlement. If it is not, no other line with the same reference is settled either, and an
/// open proposal for it is withdrawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineDue {
    /// The line has no settlement date, or the date has been reached.
    Now,
    /// The line is due on this future date.
    On(CalendarDay),
    /// The line is due from this time, in milliseconds since the Unix epoch. The time may be in the past.
    At(u64),
    /// The sender has put the line on hold. If the line's order is invalid, no proposal is withdrawn.
    Held,
    /// The sender has permanently cancelled the line. This applies even if the line's order is invalid.
    Cancelled,
}

/// The operation that a line of a trade file requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LineOrder {
    /// One action of one party, such as a payment.
    Instruction(WrittenInstruction),
    /// A swap, which either side may propose.
    Trade(WrittenTrade),
    /// A party expects to receive a delivery free of payment.
    Receipt {
        /// The party that receives.
        party: String,
        /// The party that delivers.
        counterparty: String,
        /// The asset and quantity to be received.
        receive: WrittenAmount,
    },
    /// The line only identifies an instruction to cancel.
    Cancellation {
        /// The party that sent the instruction to cancel, if the line specifies it.
        party: Option<String>,
    },
}

/// The fields of a desk's instruction, other than the reference.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WrittenInstruction {
    /// `pay`, `issue`, `propose`, `accept`, `reject` or `withdraw`.
    pub action: &'static str,
    /// The party that acts.
    pub party: String,
    /// The other party.
    pub counterparty: Option<String>,
    /// The amount that the party delivers.
    pub deliver: Option<WrittenAmount>,
    /// The amount that the party receives.
    pub receive: Option<WrittenAmount>,
    /// How long a proposal stays open.
    pub expires_in: Option<String>,
    /// The counterparty's reference, if it differs from the party's.
    pub counterparty_reference: Option<String>,
    /// The id of proposed terms.
    pub terms: Option<String>,
}

/// A swap from the perspective of one party. If the file names a buyer and a seller, `party` is the seller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrittenTrade {
    /// The party that gives `deliver`.
    pub party: String,
    /// The party that gives `receive`.
    pub counterparty: String,
    /// The amount that the party delivers.
    pub deliver: WrittenAmount,
    /// The amount that the party receives.
    pub receive: WrittenAmount,
    /// How long a proposal stays open.
    pub expires_in: Option<String>,
    /// The counterparty's reference, if it differs from the party's.
    pub counterparty_reference: Option<String>,
    /// Which sides of the trade the line instructs.
    pub scope: TradeScope,
}

/// Which sides of a trade a line instructs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TradeScope {
    /// The line instructs each side that the caller is authorised to act for.
    BothSides,
    /// The line instructs only its party's side. The counterparty sends a separate line.
    OwnSide,
    /// The line instructs both sides together, or neither side.
    Swap,
}

/// A positive quantity of an asset, as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrittenAmount {
    /// The quantity as decimal digits, with an optional decimal point.
    pub number: String,
    /// The asset's name as written in the file.
    pub asset: String,
}

impl fmt::Display for WrittenAmount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.number, self.asset)
    }
}
