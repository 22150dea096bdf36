//! The errors with which a wallet (`client::AccountFault`) or a desk refuses a request before sending any transaction.
//! Their permanent codes start at 400.

use tonic::Code;

use super::{CatalogueEntry, Effect, ErrorFamily, Retry};

/// The error codes of the refusals that a desk generates itself.
pub mod codes {
    /// The error code of `Insufficient`: the party has insufficient funds.
    pub const INSUFFICIENT_FUNDS: u16 = 400;
    /// The error code of `NoKey`: the desk does not hold the party's key.
    pub const NO_SIGNING_KEY: u16 = 418;
    /// The error code of `ReferenceTaken`: the party has already used the reference for something else.
    pub const REFERENCE_ALREADY_USED: u16 = 419;
    /// The error code of `NotProposed`: no open proposal has these terms.
    pub const TERMS_NOT_PROPOSED: u16 = 420;
    /// The error code of `NameTaken`: the name is already in use.
    pub const NAME_TAKEN: u16 = 421;
    /// The error code of `ProposalEnded`: the proposal was rejected or withdrawn, or has expired.
    pub const PROPOSAL_ENDED: u16 = 422;
    /// The error code of `InstructionEnded`: the queued instruction has settled, expired or been cancelled.
    pub const INSTRUCTION_ENDED: u16 = 423;
    /// The error code of `FileUnreadable`: the trade file cannot be parsed.
    pub const TRADE_FILE_UNREADABLE: u16 = 430;
    /// The error code of `FileAmbiguous`: the trade file has more than one interpretation.
    pub const TRADE_FILE_AMBIGUOUS: u16 = 431;
    /// The error code of `TradeMismatch`: the counterparty proposed different terms under the reference.
    pub const TRADE_TERMS_MISMATCH: u16 = 432;
}

pub(super) const WALLET_ERROR_CATALOGUE: &[CatalogueEntry] = &[
    CatalogueEntry {
        meaning: "The party has insufficient funds, even including those locked by its own proposals.",
        advice: "Fund the party, or reduce the quantity. Also check the issuer, because different assets can share a symbol (`seriatim wallet balance`).",
        ..failed_precondition_entry(codes::INSUFFICIENT_FUNDS, "Insufficient")
    },
    CatalogueEntry {
        meaning: "The party has enough funds, but they are used by pending transactions or locked by its own proposals.",
        advice: "Retry when the transactions have finished, or withdraw a proposal (`seriatim wallet withdraw`).",
        retry: Retry::Later,
        ..failed_precondition_entry(401, "Locked")
    },
    CatalogueEntry {
        meaning: "The party has enough funds, but in more positions than one transaction may consume.",
        advice: "Merge the party's positions first (`Account::merge`), or use a smaller quantity.",
        ..failed_precondition_entry(402, "Fragmented")
    },
    CatalogueEntry {
        meaning: "The outputs are spent, or another transaction of this wallet is using them.",
        advice: "Retry when the other transaction has finished. If the outputs are spent, choose others.",
        retry: Retry::Later,
        ..failed_precondition_entry(403, "Claimed")
    },
    CatalogueEntry {
        meaning: "The party pays nothing in these terms, so it has nothing to lock.",
        advice: "Check the terms. Only paying parties need to accept them.",
        ..failed_precondition_entry(404, "NothingToFund")
    },
    CatalogueEntry {
        meaning: "Another party has not yet locked its funds for these terms.",
        advice: "Retry when that party has accepted the terms.",
        retry: Retry::Later,
        ..failed_precondition_entry(405, "Unfunded")
    },
    CatalogueEntry {
        meaning: "A party pays more than its inputs and incoming payments cover.",
        advice: "Add inputs for that party, reference a grant for the asset, or pay less.",
        ..invalid_argument_entry(406, "Short")
    },
    CatalogueEntry {
        meaning: "The quantities of one asset add up to more than 2^127 - 1.",
        advice: "Split the payments over several transactions.",
        ..invalid_argument_entry(407, "SumTooLarge")
    },
    CatalogueEntry {
        meaning: "An output has the wrong type for this operation.",
        advice: "Pass the type that the message specifies: position, allocation or grant.",
        ..invalid_argument_entry(408, "WrongKind")
    },
    CatalogueEntry {
        meaning: "The terms have no leg with this number.",
        advice: "Legs are numbered from 0. Check the terms.",
        ..invalid_argument_entry(409, "NoSuchLeg")
    },
    CatalogueEntry {
        meaning: "A group is empty, or has too many transactions.",
        advice: "Form smaller groups. `GET /v1/cluster` shows the limit.",
        ..invalid_argument_entry(410, "GroupSize")
    },
    CatalogueEntry {
        meaning: "A group contains the same transaction twice.",
        advice: "Remove the duplicate, or rebuild it to give it a new nonce.",
        ..invalid_argument_entry(411, "MemberTwice")
    },
    CatalogueEntry {
        meaning: "A transaction already belongs to another group.",
        advice: "Build the transaction again for this group.",
        ..invalid_argument_entry(412, "GroupedTwice")
    },
    CatalogueEntry {
        meaning: "The transaction does not need this party's signature.",
        advice: "Sign only with the keys of the transaction's listed signers.",
        ..invalid_argument_entry(413, "NotASigner")
    },
    CatalogueEntry {
        meaning: "The signature is not valid for this party and transaction.",
        advice: "Sign this exact transaction with the party's key.",
        ..invalid_argument_entry(414, "SignatureFalse")
    },
    CatalogueEntry {
        meaning: "Required signatures are missing.",
        advice: "Collect signatures from the parties listed in the message.",
        ..invalid_argument_entry(415, "SignaturesMissing")
    },
    CatalogueEntry {
        meaning: "The contention strategy does not support this operation.",
        advice: "Use an `Account`, or another strategy.",
        ..invalid_argument_entry(416, "StrategyUnsupported")
    },
    CatalogueEntry {
        meaning: "The contention strategy has too many pending requests.",
        advice: "Retry when some of them have finished.",
        retry: Retry::Later,
        http_status: 503,
        ..failed_precondition_entry(417, "TooManyOpen")
    },
    CatalogueEntry {
        meaning: "The desk does not hold this party's key.",
        advice: "Check that `party` is the acting party. Add its key to the desk's key directory, or sign externally (`POST /v1/prepare`).",
        ..invalid_argument_entry(codes::NO_SIGNING_KEY, "NoKey")
    },
    CatalogueEntry {
        meaning: "The party has already used this reference for a different settlement or transaction.",
        advice: "Look the reference up (`seriatim wallet find` or `GET /v1/settlements/REFERENCE`). A new settlement needs a new reference, even after a withdrawal.",
        ..failed_precondition_entry(codes::REFERENCE_ALREADY_USED, "ReferenceTaken")
    },
    CatalogueEntry {
        meaning: "No open proposal has these terms.",
        advice: "Check the counterparty's proposals (`GET /v1/settlements?status=open`). The reference and both amounts must match. If there is no proposal yet, retry later.",
        retry: Retry::Later,
        ..failed_precondition_entry(codes::TERMS_NOT_PROPOSED, "NotProposed")
    },
    CatalogueEntry {
        meaning: "The name is already used by another party, asset, asset description or token.",
        advice: "Choose another name. To reassign a party name or symbol, edit the address book. Asset descriptions cannot be changed.",
        ..failed_precondition_entry(codes::NAME_TAKEN, "NameTaken")
    },
    CatalogueEntry {
        meaning: "The proposal was rejected or withdrawn, or it has expired.",
        advice: "Ask the counterparty to propose again, under a new reference.",
        ..failed_precondition_entry(codes::PROPOSAL_ENDED, "ProposalEnded")
    },
    CatalogueEntry {
        meaning: "The queued instruction cannot be changed, because it has settled, expired or been cancelled.",
        advice: "Check its state (`GET /v1/instructions/REFERENCE`). To reverse a settlement, send a new instruction.",
        ..failed_precondition_entry(codes::INSTRUCTION_ENDED, "InstructionEnded")
    },
    CatalogueEntry {
        meaning: "The trade file cannot be parsed, so no line was executed.",
        advice: "See the message for the cause, and docs/desk/files.md for the supported formats.",
        ..invalid_argument_entry(codes::TRADE_FILE_UNREADABLE, "FileUnreadable")
    },
    CatalogueEntry {
        meaning: "The trade file is ambiguous, so no line was executed.",
        advice: "Resubmit the file with the option given in the message to select an interpretation.",
        ..invalid_argument_entry(codes::TRADE_FILE_AMBIGUOUS, "FileAmbiguous")
    },
    CatalogueEntry {
        meaning: "The counterparty has proposed different terms under this reference.",
        advice: "If your line is wrong, correct it and resubmit the file. If the counterparty's proposal is wrong, \
             reject it and agree on a new reference.",
        ..failed_precondition_entry(codes::TRADE_TERMS_MISMATCH, "TradeMismatch")
    },
    CatalogueEntry {
        meaning: "The message is not the expected swap offer or acceptance, or was altered in transit.",
        advice: "Check that no step was skipped. If the message is damaged, request it again. If its format is newer, upgrade.",
        ..invalid_argument_entry(440, "SwapUnreadable")
    },
    CatalogueEntry {
        meaning: "The swap offer or acceptance differs from the agreed terms. Nothing was signed.",
        advice: "Compare terms with the counterparty. If they match, the counterparty's software is faulty or malicious.",
        ..invalid_argument_entry(441, "SwapNotAsAgreed")
    },
    CatalogueEntry {
        meaning: "The swap offer has expired. Nothing was signed.",
        advice: "Renew the offer with the same terms. Terms can settle only once.",
        ..failed_precondition_entry(442, "OfferExpired")
    },
    CatalogueEntry {
        meaning: "The swap offer is valid for longer than this party allows. Nothing was signed.",
        advice: "Ask for an offer that expires sooner, or allow a longer validity.",
        ..failed_precondition_entry(443, "OfferTooLong")
    },
];

/// Creates the catalogue entry for a request that is invalid regardless of the party's holdings.
const fn invalid_argument_entry(code: u16, name: &'static str) -> CatalogueEntry {
    CatalogueEntry { grpc_code: Code::InvalidArgument, http_status: 422, ..failed_precondition_entry(code, name) }
}

const fn failed_precondition_entry(code: u16, name: &'static str) -> CatalogueEntry {
    CatalogueEntry {
        code,
        name,
        meaning: "",
        advice: "",
        family: ErrorFamily::WalletRefusal,
        retry: Retry::Never,
        effect: Effect::None,
        grpc_code: Code::FailedPrecondition,
        http_status: 409,
    }
}
