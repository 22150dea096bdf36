//! The format-independent representation of a line in a trade file.

use std::fmt;

use crate::date::CalendarDay;
use crate::fault::LineFault;

/// One entry of a trade file: a table row or an ISO 20022 message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileLine {
    /// The line number at which the row or message begins, starting at 1.
    pub line_number: u64,
    /// The reference under which the line settles.
    pub reference: Option<String>,
    /// Other references that earlier Seriatim releases would have parsed from this line. The line may already have
    /// settled under one of them.
    pub legacy_references: Vec<String>,
    /// Whether the line is due for settlement.
    pub due_status: DueStatus,
    /// The operation that the line requests, or the reason why the line is invalid.
    pub operation: Result<LineOperation, LineFault>,
    /// The additional identifiers of an ISO 20022 message. `None` for a table row.
    pub iso_details: Option<IsoMessageDetails>,
    /// The dates, priority and amendment flag, which apply only if the line is queued instead of settled immediately.
    pub queueing_options: QueueingOptions,
}

/// The settlement terms that apply only if a line is queued instead of settled immediately.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueingOptions {
    /// The settlement date, even if it is today or in the past.
    pub settlement_date: Option<CalendarDay>,
    /// The settlement time in milliseconds since the Unix epoch, if the settlement date has a time and a time zone.
    pub due_at_ms: Option<u64>,
    /// The last day on which the line may settle.
    pub last_settlement_day: Option<CalendarDay>,
    /// The funding priority, from 1 (funded first) to 9.
    pub priority: Option<u8>,
    /// Whether the line replaces the earlier instruction with the same reference.
    pub is_amendment: bool,
}

/// The fields that distinguish an ISO 20022 message from other messages about the same trade.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IsoMessageDetails {
    /// The sender's id for the instruction that the message contains or refers to. The line's reference identifies the
    /// trade instead.
    pub instruction_id: String,
    /// Whether the message has a common id for the trade. If not, the line's reference is the instruction's id.
    pub has_common_trade_id: bool,
    /// The settlement date, on which both sides have to agree.
    pub settlement_date: Option<CalendarDay>,
    /// Whether the quantity is a face amount. Both sides of the trade must agree on this.
    pub is_face_amount: bool,
    /// Further identifiers in the message, such as account ids. They must refer to the same parties and security as the
    /// main identifiers.
    pub additional_identifiers: Vec<AdditionalIdentifier>,
    /// The id of the instructing party's safekeeping account or wallet.
    pub account: Option<String>,
    /// The instruction to cancel. Present for every cancellation message, even an invalid one.
    pub cancellation_target: Option<Box<CancellationTarget>>,
}

/// The details that a cancellation request gives about the instruction to cancel, apart from its reference.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CancellationTarget {
    /// The account owner.
    pub party: Option<String>,
    /// Whether the account owner delivers the securities.
    pub is_delivery: Option<bool>,
    /// The security and its quantity.
    pub securities: Option<TextAmount>,
    /// The settlement amount.
    pub cash: Option<TextAmount>,
}

/// A further identifier for a party or security in an ISO 20022 message, such as an account id. The caller uses the
/// address book to check that it agrees with the main identifier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdditionalIdentifier {
    /// The path of the element that contains the name.
    pub element_path: String,
    /// The name as written in the element.
    pub name: String,
    /// The party or security that the name must identify.
    pub role: IdentifierRole,
    /// Whether the name must be in the address book. This is required for wallets and cash parties, where an unknown
    /// name could mean that the funds are meant for someone else.
    pub must_be_in_address_book: bool,
}

/// Whether a name in a message refers to the instructing party, the counterparty or the security.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentifierRole {
    /// The instructing party.
    Party,
    /// The other party.
    Counterparty,
    /// One of the transferred assets.
    Security,
}

/// Whether a line is due for settlement. A line that is not due also blocks other lines with the same reference, and
/// withdraws any open proposal for that reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DueStatus {
    /// The line has no settlement date, or the date has been reached.
    Now,
    /// The line is due on this future date.
    OnDate(CalendarDay),
    /// The line is due from this time, in milliseconds since the Unix epoch. The time may be in the past.
    AtTime(u64),
    /// The sender has put the line on hold. An open proposal for the line is withdrawn only if the line is valid.
    Held,
    /// The sender has permanently cancelled the line. The cancellation applies even if the rest of the line is invalid.
    Cancelled,
}

/// The operation that a line of a trade file requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LineOperation {
    /// One action of one party, such as a payment.
    Instruction(ParsedInstruction),
    /// An exchange of two assets between two parties. Either party may propose it.
    Trade(ParsedTrade),
    /// A party expects to receive a delivery free of payment.
    ReceiveFreeOfPayment {
        /// The party that receives.
        party: String,
        /// The party that delivers.
        counterparty: String,
        /// The asset and quantity to be received.
        amount_to_receive: TextAmount,
    },
    /// The line only identifies an instruction to cancel.
    Cancellation {
        /// The party that sent the instruction to cancel, if the line specifies it.
        party: Option<String>,
    },
}

/// A desk instruction parsed from a trade file, without its reference. Parties and assets are unresolved names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ParsedInstruction {
    /// The action to perform: `pay`, `issue`, `propose`, `accept`, `reject` or `withdraw`.
    pub action: &'static str,
    /// The party that acts.
    pub party: String,
    /// The other party.
    pub counterparty: Option<String>,
    /// The amount that the party delivers.
    pub amount_to_deliver: Option<TextAmount>,
    /// The amount that the party receives.
    pub amount_to_receive: Option<TextAmount>,
    /// How long a proposal stays open.
    pub expires_in: Option<String>,
    /// The counterparty's reference, if it differs from the party's.
    pub counterparty_reference: Option<String>,
    /// The terms id of the proposal to accept, reject or withdraw.
    pub terms_id: Option<String>,
}

/// A swap from the perspective of one party. If the file names a buyer and a seller, `party` is the seller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedTrade {
    /// The party from whose perspective the trade is described.
    pub party: String,
    /// The other party to the trade.
    pub counterparty: String,
    /// The amount that the party delivers.
    pub amount_to_deliver: TextAmount,
    /// The amount that the party receives.
    pub amount_to_receive: TextAmount,
    /// How long a proposal stays open.
    pub expires_in: Option<String>,
    /// The counterparty's reference, if it differs from the party's.
    pub counterparty_reference: Option<String>,
    /// Which sides of the trade the line instructs.
    pub instructed_sides: InstructedSides,
}

/// Which sides of a trade a line instructs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstructedSides {
    /// The line instructs each side that the caller is authorised to act for.
    BothSides,
    /// The line instructs only its party's side. The counterparty sends a separate line.
    OwnSide,
    /// The line is a single-transaction swap, which requires authority over both sides and is never executed for only
    /// one side.
    Swap,
}

/// A positive quantity of an asset, as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TextAmount {
    /// The quantity as decimal digits, with an optional decimal point.
    pub number: String,
    /// The asset's name as written in the file.
    pub asset: String,
}

impl fmt::Display for TextAmount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.number, self.asset)
    }
}
