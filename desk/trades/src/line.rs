//! What a line of a file asks for, whatever the kind of file.

use std::fmt;

use crate::date::CalendarDay;
use crate::fault::LineFault;

/// A row of a table, or one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileLine {
    /// The line of the file on which it begins, from 1.
    pub number: u64,
    /// The reference under which it settles.
    pub reference: Option<String>,
    /// The references that earlier releases formed of the same line, where they differ. It may have settled under one of them.
    pub earlier_references: Vec<String>,
    /// Whether it is to be settled now.
    pub due: LineDue,
    /// What it asks for.
    pub order: Result<LineOrder, LineFault>,
    /// What a message has besides. `None` for a row.
    pub message: Option<MessageKeys>,
    /// What counts if it is kept.
    pub kept: KeptTerms,
}

/// What a line says beyond its order, for a reader that keeps it until it can settle.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeptTerms {
    /// Its settlement date, also one that has come.
    pub date: Option<CalendarDay>,
    /// In milliseconds since 1970, if that date has a time with a zone.
    pub instant: Option<u64>,
    /// The last day on which it may settle.
    pub last_day: Option<CalendarDay>,
    /// From 1, which gets funds first, to 9.
    pub priority: Option<u8>,
    /// Whether it replaces what its reference has stood for.
    pub is_amendment: bool,
}

/// What tells a message from the others of its trade.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MessageKeys {
    /// Its sender's name for the instruction that it is, or is about. The line's reference names the trade.
    pub instruction: String,
    /// Whether it names its trade. Otherwise the line's reference is that of the instruction.
    pub has_common_id: bool,
    /// The settlement date, on which both sides have to agree.
    pub date: Option<CalendarDay>,
    /// Whether the quantity is a face amount, on which they have to agree, too.
    pub is_face_amount: bool,
    /// All that has to name the same parties and security as its order.
    pub further_names: Vec<FurtherName>,
    /// The id of its party's safekeeping account or wallet.
    pub account: Option<String>,
    /// Present if it is a cancellation, even one that is not understood.
    pub cancelled: Option<Box<CancelledInstruction>>,
}

/// What a cancellation states about its instruction, besides the reference.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CancelledInstruction {
    /// The account owner.
    pub party: Option<String>,
    /// Whether that party delivers the securities.
    pub delivers: Option<bool>,
    /// The security and its quantity.
    pub securities: Option<WrittenAmount>,
    /// The settlement amount.
    pub cash: Option<WrittenAmount>,
}

/// Another name for something in an order, such as a party's account. Only an address book knows whether they agree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FurtherName {
    /// The element.
    pub field: String,
    /// Its text.
    pub name: String,
    /// What it has to stand for.
    pub thing: NamedThing,
    /// Whether a name that nobody knows may send something elsewhere.
    pub must_be_known: bool,
}

/// What a name in an order stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NamedThing {
    /// The party whose order it is.
    Party,
    /// The other party.
    Counterparty,
    /// One of the assets that move.
    Security,
}

/// Whether a line is to be settled now. If not, no line with its reference is, and a proposal of it is withdrawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineDue {
    /// It has no settlement date, or one that has come.
    Now,
    /// Its settlement date is in the future.
    On(CalendarDay),
    /// It is due from this instant on, in milliseconds since 1970, which may have come.
    At(u64),
    /// Its sender has put it on hold. If its order is a fault, nothing is withdrawn.
    Held,
    /// Its sender has called it off for good. That counts even if its order is a fault.
    Cancelled,
}

/// What a line asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LineOrder {
    /// One action of one party, such as a payment.
    Instruction(WrittenInstruction),
    /// A swap, whichever side proposes it.
    Trade(WrittenTrade),
    /// A party expects a delivery for which it gives nothing.
    Receipt {
        /// The party that receives.
        party: String,
        /// The party that delivers.
        counterparty: String,
        /// What is delivered.
        receive: WrittenAmount,
    },
    /// It only names what it cancels.
    Cancellation {
        /// The party whose instruction it is, if the line says so.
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
    /// What the party gives.
    pub deliver: Option<WrittenAmount>,
    /// What the party gets.
    pub receive: Option<WrittenAmount>,
    /// How long a proposal stays open.
    pub expires_in: Option<String>,
    /// The counterparty's reference, if it has another one.
    pub counterparty_reference: Option<String>,
    /// The id of proposed terms.
    pub terms: Option<String>,
}

/// A swap as one of its parties sees it. If the file names a buyer and a seller, that is the seller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrittenTrade {
    /// The party that gives `deliver`.
    pub party: String,
    /// The party that gives `receive`.
    pub counterparty: String,
    /// What the party gives.
    pub deliver: WrittenAmount,
    /// What the party gets.
    pub receive: WrittenAmount,
    /// How long a proposal stays open.
    pub expires_in: Option<String>,
    /// The counterparty's reference, if it has another one.
    pub counterparty_reference: Option<String>,
    /// For whom the line speaks.
    pub scope: TradeScope,
}

/// For whom a trade's line speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TradeScope {
    /// For both parties, as far as the reader may act for them.
    BothSides,
    /// Only for its party. The other side sends a line of its own.
    OwnSide,
    /// For both parties, or for neither.
    Swap,
}

/// A number above zero, and an asset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrittenAmount {
    /// Digits, and perhaps a decimal point between them.
    pub number: String,
    /// As the file names it.
    pub asset: String,
}

impl fmt::Display for WrittenAmount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.number, self.asset)
    }
}
