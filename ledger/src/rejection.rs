//! The reasons for which a transaction is rejected, with permanent numbers, precedence and evidence.
//!
//! Codes 100–199 are stateless: they depend only on the transaction, which is never sequenced. Codes 200–299 are
//! stateful: they depend on the log position and are recorded as outcomes, except [`Rejection::ValidityTooLong`]. If
//! several reasons apply, the lowest code is reported, with five exceptions:
//!
//! * A transaction's inputs are checked in the order in which they are listed, and so are its references.
//! * [Issuer controls](crate::controls) are checked after all other stateful rules, and record
//!   [`Rejection::MissingSigner`] as an outcome.
//! * Signatures are verified last, after [`Rejection::NoteInvalid`].
//! * If a group member fails stateless validation, the other members get [`Rejection::GroupMemberRejected`].
//! * [`Rejection::GroupMemberSequenced`] rejects a group before its members are checked.

use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};

use crate::asset::AssetType;
use crate::controls::RestrictionNotice;
use crate::identifier::{OutputId, Party, TermsId, TransactionId};
use crate::quantity::{LogTime, Quantity, Sequence};

/// The kind of item whose count exceeded a limit in [`Rejection::TooMany`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Counted {
    /// The parties that sign a transaction.
    Signers,
    /// The outputs that a transaction consumes.
    Inputs,
    /// The outputs that a transaction reads without consuming them.
    References,
    /// The outputs that a transaction creates.
    Outputs,
    /// The changes of supply in a transaction.
    SupplyChanges,
    /// The terms that a transaction acts on.
    Terms,
    /// Legs of one set of terms.
    Legs,
    /// Members of an atomic group.
    GroupMembers,
}

macro_rules! rejections {
    ($($(#[doc = $doc:literal])+ $code:literal $name:ident { $($(#[doc = $field_doc:literal])+ $field:ident: $type:ty,)* } => $advice:literal;)+) => {
        /// The reason why a transaction was rejected, with an error code and evidence. A rejection is caused by the
        /// sender, and is identical on every replica.
        ///
        /// The encoding begins with the error code, so adding a variant never changes the encoding of rejections
        /// already in the log.
        #[derive(Debug, Clone, PartialEq, Eq, Hash)]
        pub enum Rejection {
            $($(#[doc = $doc])+ $name { $($(#[doc = $field_doc])+ $field: $type,)* },)+
        }

        impl Rejection {
            /// Returns the rejection's permanent error code.
            #[must_use]
            pub const fn code(&self) -> u16 {
                match self { $(Self::$name { .. } => $code,)+ }
            }

            /// Returns the rejection's variant name, such as `"InputSpent"`.
            #[must_use]
            pub const fn name(&self) -> &'static str {
                match self { $(Self::$name { .. } => stringify!($name),)+ }
            }

            /// Returns the rejection's details as pairs of field name and formatted value.
            #[must_use]
            pub fn evidence(&self) -> Vec<(&'static str, String)> {
                match self {
                    $(Self::$name { $($field),* } => vec![$((stringify!($field), $field.to_string())),*],)+
                }
            }
        }

        impl BorshSerialize for Rejection {
            fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
                self.code().serialize(writer)?;
                match self {
                    $(Self::$name { $($field),* } => {
                        $($field.serialize(writer)?;)*
                    })+
                }
                Ok(())
            }
        }

        impl BorshDeserialize for Rejection {
            fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
                match u16::deserialize_reader(reader)? {
                    $($code => Ok(Self::$name { $($field: <$type>::deserialize_reader(reader)?),* }),)+
                    unknown => {
                        let message = format!("unknown rejection number {unknown}");
                        Err(io::Error::new(io::ErrorKind::InvalidData, message))
                    }
                }
            }
        }

        /// All rejection reasons, in ascending order of error code.
        pub const CATALOGUE: &[RejectionEntry] = &[
            $(RejectionEntry {
                code: $code,
                name: stringify!($name),
                meaning: concat!($($doc),+).trim_ascii(),
                advice: $advice,
            },)+
        ];
    };
}

/// The code, name and documentation of one rejection reason in [`CATALOGUE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RejectionEntry {
    /// The error number, which is never reused.
    pub code: u16,
    /// The rejection's name, which is the same in the Rust enum and in API responses.
    pub name: &'static str,
    /// A description of what the rejection means.
    pub meaning: &'static str,
    /// Advice on how the transaction's sender can resolve the rejection.
    pub advice: &'static str,
}

/// The meaning and advice that receipts give for the rejections that have since been reworded, as two lines each.
const RECEIPT_WORDING: &str = include_str!("rejection/receipt-wording.txt");

impl Rejection {
    /// Returns the meaning and the advice in a JSON receipt, which released verifiers compare with their own.
    #[doc(hidden)]
    #[must_use]
    pub fn receipt_wording(&self) -> (&'static str, &'static str) {
        let prefix = format!("{} ", self.code());
        let mut lines = RECEIPT_WORDING.lines().filter_map(|line| line.strip_prefix(&prefix));
        let current = || CATALOGUE.iter().find(|it| it.code == self.code()).map(|it| (it.meaning, it.advice));
        lines.next().zip(lines.next()).or_else(current).unwrap_or_default()
    }
}

// The codes 116, 120 and from 200 appear in receipts. Before you reword one, add its wording to `RECEIPT_WORDING`.
rejections! {
    /// The bytes are not the canonical encoding of one transaction.
    100 Malformed {} => "Encode the transaction with a client library for this protocol version, without trailing bytes.";
    /// The encoded transaction is larger than the limit.
    101 TooLarge {
        /// The size of the encoded transaction, in bytes.
        bytes: u64,
        /// The limit in bytes.
        bytes_max: u64,
    } => "Split it into several transactions, or put fewer settlements into each.";
    /// The transaction is for another ledger.
    102 WrongCluster {} => "Connect to the ledger that the transaction was signed for, or build and sign it for this one.";
    /// The transaction specifies a Raft group that this ledger does not have.
    103 WrongGroup {
        /// The Raft group that the transaction specifies.
        group: u16,
    } => "Use group 0.";
    /// The transaction or its group has too many items of one kind, such as signers, inputs or outputs.
    104 TooMany {
        /// The kind of item that exceeds its limit.
        counted: Counted,
        /// The number of items that were submitted.
        count: u64,
        /// The maximum number of items allowed.
        count_max: u64,
    } => "Split the work into several transactions. `GET /v1/cluster` returns the limits.";
    /// The transaction consumes nothing, creates nothing, changes no supply and has no note.
    105 Empty {} => "Add inputs, outputs or a command.";
    /// The signers are out of order, or one is listed twice.
    106 SignersUnsorted {
        /// Index of the first signer out of order.
        signer: u16,
    } => "Sort the signers by their key bytes, and list each one once.";
    /// The number of signatures differs from the number of signers.
    107 SignatureCount {
        /// The number of signatures that are attached.
        signatures: u64,
        /// The number of signers that the transaction lists.
        signers: u64,
    } => "Provide one signature per signer, in signer order.";
    /// An output appears twice among the inputs and references.
    108 DuplicateInput {
        /// The id of the output that is listed twice.
        output: OutputId,
    } => "List every input and reference once.";
    /// A quantity is zero, or negative where only positive quantities are allowed.
    109 QuantityOutOfRange {
        /// The part of the transaction (outputs or terms) that contains the invalid quantity.
        part: Part,
        /// The index of the output or terms with the invalid quantity.
        index: u16,
    } => "Omit zero-quantity outputs. Leg and allocation quantities must be positive.";
    /// Terms have fewer than two legs, or a leg's payer is also its receiver.
    110 TermsMalformed {
        /// The terms that are malformed.
        terms: TermsId,
    } => "Terms need at least two legs, each between two different parties.";
    /// The transaction contains the same terms twice.
    111 DuplicateTerms {
        /// The terms that are listed twice.
        terms: TermsId,
    } => "Remove the duplicate. Give separate trades with identical legs different nonces.";
    /// An input is unlocked in a way that its contract does not allow.
    112 WrongUnlock {
        /// Index of the input.
        input: u16,
    } => "Unlock a position or a grant as its owner, and an allocation by settle, withdraw, reject or expire.";
    /// A referenced output is not a grant.
    113 WrongReference {
        /// Index of the reference.
        reference: u16,
    } => "Reference only grants. Consume everything else as an input.";
    /// An allocation does not match a leg of the terms included for this action.
    114 AllocationMismatch {
        /// Whether the mismatched allocation is among the inputs or the outputs.
        part: Part,
        /// The index of the mismatched allocation among the inputs or outputs.
        index: u16,
    } => "Include the terms with the matching action. The allocation must have its leg's number, payer, asset and quantity.";
    /// The transaction contains unused terms.
    115 TermsUnused {
        /// The id of the unused terms.
        terms: TermsId,
    } => "Omit terms that this transaction does not propose, settle or reject.";
    /// A required signer is missing.
    116 MissingSigner {
        /// The party that has to sign.
        party: Party,
        /// The part of the transaction that requires the missing signature.
        part: Part,
        /// The index of the item, such as an input or output, that requires the missing signature.
        index: u16,
    } => "Add the party to the signers and have it sign.";
    /// A leg is funded by more than one allocation.
    117 LegFundedTwice {
        /// The terms that the leg belongs to.
        terms: TermsId,
        /// The index of the leg in its terms.
        leg: u16,
    } => "Settle with one allocation per leg. Withdraw the others.";
    /// A leg has neither an allocation nor its payer's signature.
    118 LegUnfunded {
        /// The terms that the leg belongs to.
        terms: TermsId,
        /// The index of the leg in its terms.
        leg: u16,
    } => "Consume the leg's allocation, or have its payer sign and spend positions.";
    /// A party that did not sign receives less than it is due.
    119 Underpaid {
        /// The party that receives too little.
        party: Party,
        /// The asset in which the party is underpaid.
        asset: AssetType,
        /// The quantity that the party is owed from settled legs, refunded allocations and payments with a reference.
        due: Quantity,
        /// The quantity that the transaction's outputs pay to the party.
        paid: Quantity,
    } => "Create positions for everything that settled legs and returned allocations owe to the party.";
    /// A sum of quantities does not fit a signed 128-bit integer.
    120 Overflow {
        /// The asset whose sum overflows.
        asset: AssetType,
    } => "Use smaller quantities, because their sums must also fit in 128 bits.";
    /// The inputs and supply changes of an asset do not add up to its outputs.
    121 NotConserved {
        /// The asset whose inputs and outputs differ.
        asset: AssetType,
        /// The sum of the asset's inputs and supply changes.
        inflow: Quantity,
        /// The sum of the asset's outputs.
        outflow: Quantity,
    } => "Return the remainder as change, or add a supply change that the issuer signs.";
    /// The transaction creates a negative position without referencing a grant for it.
    122 GrantMissing {
        /// Index of the output.
        output: u16,
    } => "Reference the issuer's grant for this owner and asset, or keep positions above zero.";
    /// A supply change is zero, repeated or out of order.
    123 SupplyMalformed {
        /// Index of the supply change.
        index: u16,
    } => "List each asset once, in ascending order, with a non-zero quantity.";
    /// A command's parties or terms are invalid.
    124 CommandMalformed {} => "A command must pay between two different parties, or settle valid terms.";
    /// The transaction belongs to an atomic group that is incomplete or out of order.
    125 GroupIncomplete {} => "Submit all members of the group together, in the order in which they were grouped.";
    /// A signature is not valid for its signer and this transaction, or the signer has replaced the key.
    126 SignatureInvalid {
        /// Index of the signer.
        signer: u16,
    } => "If the party has a signing policy, sign with its current keys, which `seriatim wallet policy show` lists. \
         Otherwise sign the 48 bytes of `Body::signed_message` with the signer's key: a 16-byte tag, then the transaction \
         id (in a group, the hash that binds the id to the group). Sign again after any change to the body.";
    /// A note lacks its party's signature, matches none of the party's payments or terms, is a duplicate, or exceeds a
    /// limit.
    127 NoteInvalid {
        /// Index of the note.
        note: u16,
    } => "Have the note's party sign. Attach references to a positive position, or to proposed or settled terms \
         that include the party. The limits are 38 decimals, 1,024 notes per transaction and one note per \
         transfer command.";
    /// The transaction expired before it entered the log.
    200 Expired {
        /// The log time of the batch that sequenced the expired transaction.
        log_time: LogTime,
    } => "Nothing was changed. Build the transaction again with a later `valid_until`.";
    /// `valid_until` is further in the future than the limit allows, so the transaction did not enter the log.
    201 ValidityTooLong {
        /// The latest `valid_until` that was allowed.
        latest: LogTime,
    } => "Use an earlier `valid_until`, or resubmit the same bytes later.";
    /// The ledger does not contain the head that the client signed. Either the head has been pruned, or the ledger
    /// forked or was rolled back.
    202 HeadUnknown {
        /// The transaction count of the head that the client signed.
        size: Sequence,
    } => "If the head was pruned, sign a newer one. Otherwise stop, and compare heads with other parties, because \
          this is not the ledger that you saw before.";
    /// An allocation is returned as expired before its expiry.
    203 NotYetExpired {
        /// Index of the input.
        input: u16,
        /// The log time at which the allocation expires.
        expires_at: LogTime,
    } => "Wait for the expiry. Before it, the payer can withdraw the allocation, or a counterparty can reject the terms.";
    /// An allocation is settled at or after its expiry.
    204 AllocationExpired {
        /// Index of the input.
        input: u16,
        /// The log time at which the allocation expired.
        expires_at: LogTime,
    } => "Return the allocation and propose again with a later expiry.";
    /// An input does not exist at this log position, or it was spent and its history has been pruned.
    205 InputUnknown {
        /// Index of the input.
        input: u16,
        /// The id of the unknown output that the input refers to.
        output: OutputId,
    } => "Check the input's origin and content. If another transaction creates it, submit that one first.";
    /// An input was already spent.
    206 InputSpent {
        /// Index of the input.
        input: u16,
        /// The id of the output that was already spent.
        output: OutputId,
        /// The earlier transaction that spent the output.
        winner: TransactionId,
    } => "Another transaction spent it first. Build a new transaction with other inputs, because resubmitting this \
          one cannot succeed.";
    /// A referenced grant does not exist at this log position.
    207 ReferenceUnknown {
        /// Index of the reference.
        reference: u16,
        /// The output id of the unknown grant.
        output: OutputId,
    } => "Check the grant's origin and content.";
    /// A referenced grant was already revoked.
    208 ReferenceSpent {
        /// Index of the reference.
        reference: u16,
        /// The output id of the revoked grant.
        output: OutputId,
        /// The transaction that revoked the grant.
        winner: TransactionId,
    } => "Ask the issuer for a new grant.";
    /// Another member of the atomic group was rejected, so the whole group was rejected.
    209 GroupMemberRejected {
        /// Index of the first rejected member in the group.
        member: u16,
        /// The error code of the atomic group's first rejected transaction.
        code: u16,
    } => "Correct the member that the error names, and build the whole group again.";
    /// The payer's positions hold less than the command needs.
    210 InsufficientFunds {
        /// The payer that has insufficient funds.
        party: Party,
        /// The asset in which the payer's funds are insufficient.
        asset: AssetType,
        /// The total quantity of the asset that the payer can spend.
        available: Quantity,
    } => "Fund the payer, or send less.";
    /// The payer's funds are spread over more positions than one command may consume.
    211 TooFragmented {
        /// The payer whose holding is spread over too many positions.
        party: Party,
        /// The asset that is spread over too many positions.
        asset: AssetType,
    } => "Merge the payer's positions first.";
    /// Another member of the atomic group is already in the log, so the group can no longer commit as a whole.
    212 GroupMemberSequenced {
        /// The index in the atomic group of the first transaction that was already sequenced.
        member: u16,
    } => "Look up the outcome of the member that the error names, and build a new group from the remaining \
          transactions.";
    /// The transaction proposes or settles terms that have already settled.
    213 TermsSettled {
        /// The id of the terms that have already settled. If there are several, the lowest id is reported.
        terms: TermsId,
        /// The earlier transaction that settled the terms.
        winner: TransactionId,
    } => "The trade has settled, in the transaction `winner`. Another trade with the same legs needs its own nonce.";
    /// The party has already used this reference, or the asset already has a description.
    214 NoteRepeated {
        /// The index of the repeated note. If there are several, the note with the lowest id is reported.
        note: u16,
        /// The earlier transaction that committed a note with the same id.
        winner: TransactionId,
    } => "If you repeated a write, it has already committed, in the transaction `winner`. A different settlement \
          needs its own reference.";
}

/// The part of a transaction that caused a rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Part {
    /// The transaction's list of inputs.
    Input,
    /// The transaction's list of outputs.
    Output,
    /// The transaction's list of supply changes.
    Supply,
    /// The transaction's list of terms. The rejection's index refers to an entry of this list, not to a leg.
    Terms,
    /// The command's payments.
    Command,
}

impl std::fmt::Display for Rejection {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(notice) = RestrictionNotice::of(self) {
            return write!(formatter, "{} {}: {notice}", self.code(), RestrictionNotice::NAME);
        }
        let entry = CATALOGUE.iter().find(|entry| entry.code == self.code());
        let meaning = entry.map_or("", |entry| entry.meaning);
        write!(formatter, "{} {}: {meaning}", self.code(), self.name())?;
        self.evidence().iter().try_for_each(|(field, value)| write!(formatter, " {field}={value}"))
    }
}

impl std::error::Error for Rejection {}

impl std::fmt::Display for Counted {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Signers => "signers",
            Self::Inputs => "inputs",
            Self::References => "references",
            Self::Outputs => "outputs",
            Self::SupplyChanges => "supply changes",
            Self::Terms => "terms",
            Self::Legs => "legs",
            Self::GroupMembers => "group members",
        })
    }
}

impl std::fmt::Display for Part {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Input => "inputs",
            Self::Output => "outputs",
            Self::Supply => "supply",
            Self::Terms => "terms",
            Self::Command => "command",
        })
    }
}
