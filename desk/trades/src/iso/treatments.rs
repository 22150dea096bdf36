//! Defines whether each element of a settlement instruction or a cancellation is read, ignored or refused, and why.

use ElementTreatment::{Harmless, HarmlessIf, Read, Refused};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ElementTreatment {
    /// The element is read with the given meaning.
    Read(&'static str),
    /// The element is ignored because it cannot affect the assets, parties or time of settlement. Holds the reason.
    Harmless(&'static str),
    /// The element is ignored if it has one of the listed values, which request only the default behaviour. Any other
    /// value causes the message to be refused with the given reason.
    HarmlessIf(&'static str, &'static str),
    /// A message that contains the element is refused with the given reason.
    Refused(&'static str),
}

const NO: &str = "false 0";
const LINKED: &str =
    "links the instruction to another, but each instruction settles independently: remove the link, or make it INFO";
const EXCHANGE: &str = "requests a currency exchange, which is not supported: state only the amount to be paid";
const PHYSICAL: &str = "refers to physical certificates, which this ledger does not move";
const FINANCING: &str = "belongs to a repo or a loan, whose closing leg would not be settled: send each leg as a trade";
const SUB_BALANCE: &str = "specifies a sub-balance, but this ledger settles only from the available balance";
const PROPRIETARY: &str = "is a proprietary code with an unknown meaning: use a standard code, or remove it";

/// A table of path patterns and their treatments. `*` matches the start of an element name, or the whole name. The
/// first pattern that matches an element or one of its ancestors applies.
pub(super) type Treatments = &'static [(&'static str, ElementTreatment)];

pub(super) const OF_INSTRUCTION: Treatments = &[
    ("TxId", Read("reference of the instruction")),
    ("SttlmTpAndAddtlParams/CmonId", Read("reference of the trade")),
    ("SttlmTpAndAddtlParams/SctiesMvmntTp", Read("direction")),
    ("SttlmTpAndAddtlParams/Pmt", Read("against payment or free")),
    (
        "SttlmTpAndAddtlParams/RcncltnInd",
        HarmlessIf(NO, "marks the instruction as for reconciliation only, so it is not executed"),
    ),
    (
        "SttlmTpAndAddtlParams TradDtls/TradId TradDtls/CollTxId *SttlmPties/*/PrcgId",
        Harmless("a reference in another system"),
    ),
    // Linked instructions.
    ("NbCounts/TtlNb/TtlOfLkdInstrs", Read("number of linked instructions")),
    (
        "Lnkgs/PrcgPos/Cd",
        HarmlessIf("INFO", "requests linked settlement, but each instruction settles independently"),
    ),
    ("Lnkgs/PrcgPos Lnkgs/LkdQty", Refused(LINKED)),
    ("NbCounts Lnkgs", Harmless("a link for information")),
    // Trade details.
    ("TradDtls/SttlmDt/Dt", Read("settlement date")),
    (
        "TradDtls/SttlmDt/DtCd",
        Refused("is not a date, so it is unknown when the instruction is due: specify the date"),
    ),
    ("TradDtls/LateDlvryDt", Refused("is a second delivery date: specify only the settlement date")),
    ("TradDtls/CcyToBuyOrSell TradDtls/FxAddtlDtls SttlmAmt/FXDtls", Refused(EXCHANGE)),
    (
        "TradDtls/DealPric TradDtls/NbOfDaysAcrd TradDtls/TpOfPric",
        Harmless("only the settlement amount is paid"),
    ),
    ("TradDtls/MtchgSts TradDtls/AffirmSts", Harmless("both sides must instruct regardless")),
    ("TradDtls/SttlmInstrPrcgAddtlDtls", Harmless("a remark")),
    ("TradDtls", Harmless("describes how the trade was made")),
    // The security and its quantity.
    ("FinInstrmId/ISIN FinInstrmId/OthrId/Id", Read("security")),
    ("FinInstrmId/OthrId/Sfx", Refused("may identify a different security: write the whole symbol in Id")),
    ("FinInstrmId FinInstrmAttrbts", Harmless("describes the security")),
    ("QtyAndAcctDtls/SttlmQty/Qty/AmtsdVal QtyAndAcctDtls/SttlmQty/OrgnlAndCurFace", {
        Refused("is an amortised value, which cannot be converted to units of the asset: use Unit or FaceAmt")
    }),
    ("QtyAndAcctDtls/SttlmQty", Read("quantity")),
    ("QtyAndAcctDtls/DnmtnChc QtyAndAcctDtls/QtyBrkdwn", Harmless("all units of an asset are fungible")),
    // parties and accounts
    (
        "QtyAndAcctDtls/AcctOwnr/Id/AnyBIC QtyAndAcctDtls/AcctOwnr/Id/PrtryId/Id QtyAndAcctDtls/AcctOwnr/LEI \
         *SttlmPties/Pty1/Id/AnyBIC *SttlmPties/Pty1/Id/PrtryId/Id *SttlmPties/Pty1/Id/NmAndAdr/Nm *SttlmPties/Pty1/LEI",
        Read("party"),
    ),
    (
        "QtyAndAcctDtls/SfkpgAcct/Id QtyAndAcctDtls/BlckChainAdrOrWllt/Id QtyAndAcctDtls/CshAcct \
         *SttlmPties/Pty1/SfkpgAcct/Id *SttlmPties/Pty1/BlckChainAdrOrWllt/Id CshPties/Dbtr/CshAcct CshPties/Cdtr/CshAcct",
        Read("account of a party"),
    ),
    (
        "CshPties/Dbtr/Id/AnyBIC CshPties/Dbtr/Id/PrtryId/Id CshPties/Dbtr/Id/NmAndAdr/Nm CshPties/Dbtr/LEI \
         CshPties/Cdtr/Id/AnyBIC CshPties/Cdtr/Id/PrtryId/Id CshPties/Cdtr/Id/NmAndAdr/Nm CshPties/Cdtr/LEI",
        Read("party that pays or is paid"),
    ),
    ("QtyAndAcctDtls/SfkpgPlc *SttlmPties/Dpstry", Harmless("the securities are held on the ledger")),
    (
        "QtyAndAcctDtls *SttlmPties/Pty1 CshPties/Dbtr CshPties/Cdtr",
        Harmless("describes a party or its account"),
    ),
    ("*SttlmPties", Harmless("a client in the first party's own books")),
    ("CshPties", Harmless("cash moves on the ledger, without agents")),
    ("OthrBizPties", Harmless("neither delivers nor receives")),
    (
        "StgSttlmInstrDtls",
        Refused("relies on standing settlement instructions, which are not supported: specify the parties"),
    ),
    // Settlement parameters.
    ("SttlmParams/HldInd/Ind", Read("hold")),
    ("SttlmParams/HldInd/Rsn", Harmless("the reason does not affect the hold")),
    ("SttlmParams/Prty", Harmless("instructions settle as soon as they can")),
    ("SttlmParams/RpTp", Refused(FINANCING)),
    ("SttlmParams/RtrLeg", HarmlessIf(NO, FINANCING)),
    ("SttlmParams/*/Prtry", Refused(PROPRIETARY)),
    (
        "SttlmParams/SctiesTxTp",
        HarmlessIf(
            "TRAD BYIY CLAI CNCB COLI COLO CONV CORP ETFT FCTA INSP ISSU NETT NSYN OWNE OWNI PLAC PORT REAL REDI REDM RELE \
             RODE SUBS SWIF SWIT SYND",
            "indicates a transaction that is not a single delivery, such as a repo, a loan or a pair-off: send \
             each delivery as TRAD",
        ),
    ),
    (
        "SttlmParams/SttlmTxCond",
        HarmlessIf(
            "ADEA ASGN BUTC CLEN DIRT DLWM DRAW EXER EXPI FRCL KNOC NOMC PENS RESI RHYP SHOR TRAN UNEX",
            "is a condition that this ledger cannot enforce",
        ),
    ),
    ("SttlmParams/PrtlSttlmInd", HarmlessIf("NPAR PART PARC PARQ", "is not a partial settlement code")),
    (
        "SttlmParams/BlckTrad",
        HarmlessIf("BLCH", "is a block trade that settles through its child instructions: send those instead"),
    ),
    ("SttlmParams/FxStgInstr", HarmlessIf(NO, EXCHANGE)),
    (
        "SttlmParams/LglRstrctns",
        HarmlessIf("NRST", "restricts who may hold the security, which is not checked"),
    ),
    ("SttlmParams/SttlmSysMtd", HarmlessIf("NSET", "requests a different settlement system")),
    ("SttlmParams/LttrOfGrnt", HarmlessIf(NO, PHYSICAL)),
    (
        "SttlmParams/DlvrgSctiesSubBalTp/Id SttlmParams/RcvgSctiesSubBalTp/Id SttlmParams/CshSubBalTp/Id",
        HarmlessIf("AWAS", SUB_BALANCE),
    ),
    (
        "SttlmParams/DlvrgSctiesSubBalTp SttlmParams/RcvgSctiesSubBalTp SttlmParams/CshSubBalTp",
        Harmless("identifies the issuer of the code"),
    ),
    (
        "SttlmParams/CCPElgblty SttlmParams/NetgElgblty SttlmParams/ElgblForColl SttlmParams/AutomtcBrrwg \
         SttlmParams/ModCxlAllwd",
        Harmless("a permission that requires no action"),
    ),
    ("SttlmParams/CshClrSys SttlmParams/SctiesRTGS", Harmless("both legs settle gross, and together")),
    ("SttlmParams", Harmless("is for registers, taxes or reports")),
    // Cash amounts.
    ("SttlmAmt/Amt", Read("amount")),
    ("SttlmAmt/CdtDbtInd", Read("direction of the cash")),
    ("SttlmAmt/ValDt", Read("settlement date")),
    ("SttlmAmt OthrAmts", Harmless("describes how the settlement amount was calculated")),
    ("AddtlPhysOrRegnDtls", Refused(PHYSICAL)),
    ("SplmtryData", Refused("is an extension with an unknown meaning: remove it")),
];

pub(super) const OF_CANCELLATION: Treatments = &[
    ("AcctOwnrTxId/SctiesSttlmTxId/TxId", Read("reference of the instruction")),
    ("AcctOwnrTxId/SctiesSttlmTxId/SctiesMvmntTp", Read("direction")),
    (
        "AcctOwnrTxId/SctiesSttlmTxId/Pmt TxDtls/TradDt TxDtls/SttlmDt TxDtls/SttlmAmt/CdtDbtInd TxDtls/SttlmAmt/OrgnlCcyAndOrdrdAmt",
        Harmless("the party and TxId identify the instruction"),
    ),
    ("AcctOwnrTxId", Refused("does not identify a settlement instruction: use SctiesSttlmTxId")),
    ("AcctSvcrTxId MktInfrstrctrTxId PrcrTxId", Harmless("a reference in another system")),
    (
        "AcctOwnr/Id/AnyBIC AcctOwnr/Id/PrtryId/Id AcctOwnr/LEI TxDtls/*SttlmPties/Pty1/Id/AnyBIC \
         TxDtls/*SttlmPties/Pty1/Id/PrtryId/Id TxDtls/*SttlmPties/Pty1/Id/NmAndAdr/Nm TxDtls/*SttlmPties/Pty1/LEI",
        Read("party"),
    ),
    (
        "SfkpgAcct/Id BlckChainAdrOrWllt/Id TxDtls/*SttlmPties/Pty1/SfkpgAcct/Id TxDtls/*SttlmPties/Pty1/BlckChainAdrOrWllt/Id",
        Read("account of a party"),
    ),
    (
        "AcctOwnr SfkpgAcct BlckChainAdrOrWllt TxDtls/*SttlmPties/Pty1",
        Harmless("describes a party or its account"),
    ),
    ("TxDtls/*SttlmPties TxDtls/Invstr", Harmless("neither delivers nor receives")),
    ("TxDtls/FinInstrmId/ISIN TxDtls/FinInstrmId/OthrId/Id", Read("security")),
    (
        "TxDtls/FinInstrmId/OthrId/Sfx",
        Refused("may identify a different security: write the whole symbol in Id"),
    ),
    ("TxDtls/FinInstrmId", Harmless("describes the security")),
    (
        "TxDtls/SttlmQty/Qty/AmtsdVal TxDtls/SttlmQty/OrgnlAndCurFace",
        Refused("is an amortised value: use Unit or FaceAmt"),
    ),
    ("TxDtls/SttlmQty", Read("quantity")),
    ("TxDtls/SttlmAmt/Amt", Read("amount")),
    ("CxlRsn", Harmless("the reason does not affect the cancellation")),
    ("FxCxl/Ind", Harmless("currency exchange is not supported")),
    ("FxCxl", Refused(PROPRIETARY)),
    ("SplmtryData", Refused("is an extension with an unknown meaning: remove it")),
];

/// Returns the treatment of the element at `path`.
pub(super) fn of(all: Treatments, path: &str) -> ElementTreatment {
    let is_around = |pattern: &str| {
        let mut names = path.split('/');
        let fits =
            |wanted: &str, name: &str| wanted.strip_prefix('*').map_or(wanted == name, |end| name.ends_with(end));
        pattern.split('/').all(|wanted| names.next().is_some_and(|name| fits(wanted, name)))
    };
    let found = all.iter().find(|(patterns, _)| patterns.split_whitespace().any(is_around));
    found.map_or(Refused("is not understood"), |(_, treatment)| *treatment)
}
