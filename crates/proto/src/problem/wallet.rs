//! Refusals by the wallet (`client::AccountFault`) and the desk, with permanent numbers from 400. No transaction was sent.

use tonic::Code;

use super::{CatalogueEntry, Effect, Family, Retry};

/// The numbers of the refusals that a desk makes itself.
pub mod codes {
    /// `Insufficient` in the catalogue.
    pub const INSUFFICIENT: u16 = 400;
    /// `NoKey` in the catalogue.
    pub const NO_KEY: u16 = 418;
    /// `ReferenceTaken` in the catalogue.
    pub const REFERENCE_TAKEN: u16 = 419;
    /// `NotProposed` in the catalogue.
    pub const NOT_PROPOSED: u16 = 420;
    /// `NameTaken` in the catalogue.
    pub const NAME_TAKEN: u16 = 421;
    /// `ProposalEnded` in the catalogue.
    pub const PROPOSAL_ENDED: u16 = 422;
    /// `InstructionEnded` in the catalogue.
    pub const INSTRUCTION_ENDED: u16 = 423;
    /// `FileUnreadable` in the catalogue.
    pub const FILE_UNREADABLE: u16 = 430;
    /// `FileAmbiguous` in the catalogue.
    pub const FILE_AMBIGUOUS: u16 = 431;
    /// `TradeMismatch` in the catalogue.
    pub const TRADE_MISMATCH: u16 = 432;
}

pub(super) const CATALOGUE: &[CatalogueEntry] = &[
    CatalogueEntry {
        meaning: "The party holds too little, even if its own proposals were withdrawn.",
        advice: "Fund the party, or use a smaller quantity. Check the issuer, too: the same symbol of another issuer is another asset (`seriatim wallet balance`).",
        ..refusal(codes::INSUFFICIENT, "Insufficient")
    },
    CatalogueEntry {
        meaning: "The party holds enough, but unfinished transactions use it, or its own proposals lock it.",
        advice: "Retry when the transactions have finished, or withdraw a proposal (`seriatim wallet withdraw`).",
        retry: Retry::Later,
        ..refusal(401, "Locked")
    },
    CatalogueEntry {
        meaning: "The party holds enough, but spread over more positions than one transaction may consume.",
        advice: "Merge the party's positions first (`Account::merge`), or use a smaller quantity.",
        ..refusal(402, "Fragmented")
    },
    CatalogueEntry {
        meaning: "The outputs are spent, or another transaction of this wallet is using them.",
        advice: "Retry when the other transaction has finished. If they are spent, choose others.",
        retry: Retry::Later,
        ..refusal(403, "Claimed")
    },
    CatalogueEntry {
        meaning: "The party pays nothing in these terms, so it has nothing to lock.",
        advice: "Check the terms. Only the parties that pay accept them.",
        ..refusal(404, "NothingToFund")
    },
    CatalogueEntry {
        meaning: "Another party has not yet locked what it pays in these terms.",
        advice: "Retry when that party has accepted the terms.",
        retry: Retry::Later,
        ..refusal(405, "Unfunded")
    },
    CatalogueEntry {
        meaning: "A party of the transaction pays more than it puts in and receives.",
        advice: "Add inputs of that party, reference a grant for the asset, or pay less.",
        ..mistake(406, "Short")
    },
    CatalogueEntry {
        meaning: "The quantities of one asset add up to more than 2^127 - 1.",
        advice: "Split the payments over several transactions.",
        ..mistake(407, "SumTooLarge")
    },
    CatalogueEntry {
        meaning: "An output is not of the kind that the operation needs.",
        advice: "Pass a position, an allocation or a grant, as the message says.",
        ..mistake(408, "WrongKind")
    },
    CatalogueEntry {
        meaning: "The terms have no leg with this number.",
        advice: "Legs are counted from 0. Check the terms.",
        ..mistake(409, "NoSuchLeg")
    },
    CatalogueEntry {
        meaning: "A group is empty, or has too many transactions.",
        advice: "Form smaller groups. `GET /v1/cluster` shows the limit.",
        ..mistake(410, "GroupSize")
    },
    CatalogueEntry {
        meaning: "A group contains the same transaction twice.",
        advice: "Leave one of them out, or build it again: each build has its own nonce.",
        ..mistake(411, "MemberTwice")
    },
    CatalogueEntry {
        meaning: "A transaction already belongs to another group.",
        advice: "Build the transaction again for this group.",
        ..mistake(412, "GroupedTwice")
    },
    CatalogueEntry {
        meaning: "The transaction does not need this party's signature.",
        advice: "Sign with the keys of the parties that the transaction names as signers.",
        ..mistake(413, "NotASigner")
    },
    CatalogueEntry {
        meaning: "The signature is not this party's signature over this transaction.",
        advice: "Sign this very transaction, with the key of this party.",
        ..mistake(414, "SignatureFalse")
    },
    CatalogueEntry {
        meaning: "Not all parties have signed that have to.",
        advice: "Collect the signatures of the parties that the message names.",
        ..mistake(415, "SignaturesMissing")
    },
    CatalogueEntry {
        meaning: "The strategy cannot do what was asked.",
        advice: "Use an `Account`, or another strategy.",
        ..mistake(416, "StrategyUnsupported")
    },
    CatalogueEntry {
        meaning: "Too many requests to the strategy are open.",
        advice: "Retry when some of them have finished.",
        retry: Retry::Later,
        http: 503,
        ..refusal(417, "TooManyOpen")
    },
    CatalogueEntry {
        meaning: "The desk does not hold the key of this party.",
        advice: "Check `party`: it is the one that acts. Put its key into the desk's folder of keys and restart the desk, or sign elsewhere (`POST /v1/prepare`).",
        ..mistake(codes::NO_KEY, "NoKey")
    },
    CatalogueEntry {
        meaning: "The party has already used this reference, for something else or in another transaction.",
        advice: "Look the reference up (`GET /v1/settlements/REFERENCE`). A new settlement needs a new reference, even after a withdrawal.",
        ..refusal(codes::REFERENCE_TAKEN, "ReferenceTaken")
    },
    CatalogueEntry {
        meaning: "No open proposal has these terms.",
        advice: "Compare with what the counterparty has proposed (`GET /v1/settlements?status=open`): its reference and both amounts have to match. If it has not proposed yet, retry later.",
        retry: Retry::Later,
        ..refusal(codes::NOT_PROPOSED, "NotProposed")
    },
    CatalogueEntry {
        meaning: "The name already stands for something else: a party, an asset, an asset's description or a token.",
        advice: "Choose another name. To change what a party's name or a symbol stands for, edit the address book. The description of an asset never changes.",
        ..refusal(codes::NAME_TAKEN, "NameTaken")
    },
    CatalogueEntry {
        meaning: "The proposal was rejected or withdrawn, or it has expired.",
        advice: "Ask the counterparty to propose again, under a new reference.",
        ..refusal(codes::PROPOSAL_ENDED, "ProposalEnded")
    },
    CatalogueEntry {
        meaning: "The kept instruction has settled, was cancelled or has expired, so it was not changed.",
        advice: "Look it up (`GET /v1/instructions/REFERENCE`). What has settled is reversed only by a new instruction.",
        ..refusal(codes::INSTRUCTION_ENDED, "InstructionEnded")
    },
    CatalogueEntry {
        meaning: "The file cannot be read as trades, so none of its lines was carried out.",
        advice: "Read the cause. A file is CSV with a header, or XML with ISO 20022 settlement instructions (docs/desk/files.md).",
        ..mistake(codes::FILE_UNREADABLE, "FileUnreadable")
    },
    CatalogueEntry {
        meaning: "The file can be read in more than one way, so none of its lines was carried out.",
        advice: "Choose one of the readings, and send the file again with the option that the message names.",
        ..mistake(codes::FILE_AMBIGUOUS, "FileAmbiguous")
    },
    CatalogueEntry {
        meaning: "The counterparty has proposed something else under this reference.",
        advice: "Agree on the trade. If your line is wrong, correct it and send the file again. If theirs is, reject it, and use a new reference.",
        ..refusal(codes::TRADE_MISMATCH, "TradeMismatch")
    },
    CatalogueEntry {
        meaning: "This is not the offer or the acceptance of a swap that was expected, or it was changed on its way.",
        advice: "Read the cause. Ask for the message again, unchanged. If its version is newer, upgrade this program.",
        ..mistake(440, "SwapUnreadable")
    },
    CatalogueEntry {
        meaning: "The offer or the acceptance of a swap does something else than was agreed. Nothing was signed.",
        advice: "Compare the terms with the counterparty. If they are the same, its program is faulty or it cheats.",
        ..mistake(441, "SwapNotAsAgreed")
    },
    CatalogueEntry {
        meaning: "The offer of a swap has expired. Nothing was signed.",
        advice: "Let the same terms be offered again: they settle only once.",
        ..refusal(442, "OfferExpired")
    },
    CatalogueEntry {
        meaning: "The offer of a swap would bind this party for longer than it allows. Nothing was signed.",
        advice: "Ask for an offer that expires sooner, or allow a longer validity.",
        ..refusal(443, "OfferTooLong")
    },
];

/// A call that cannot succeed, whatever the party holds.
const fn mistake(code: u16, name: &'static str) -> CatalogueEntry {
    CatalogueEntry { grpc: Code::InvalidArgument, http: 422, ..refusal(code, name) }
}

const fn refusal(code: u16, name: &'static str) -> CatalogueEntry {
    CatalogueEntry {
        code,
        name,
        meaning: "",
        advice: "",
        family: Family::Wallet,
        retry: Retry::Never,
        effect: Effect::None,
        grpc: Code::FailedPrecondition,
        http: 409,
    }
}
