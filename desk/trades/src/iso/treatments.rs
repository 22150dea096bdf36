//! Defines whether each element of a settlement instruction or a cancellation is read, ignored or refused, and why.

use ElementTreatment::{Ignored, IgnoredIfValueIn, Read, Refused};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ElementTreatment {
    /// The element is read with the given meaning.
    Read(&'static str),
    /// The element is ignored because it cannot affect the assets, parties or time of settlement. Holds the reason.
    Ignored(&'static str),
    /// The element is ignored if it has one of the listed values, which request only the default behaviour. Any other
    /// value causes the message to be refused with the given reason.
    IgnoredIfValueIn(&'static str, &'static str),
    /// A message that contains the element is refused with the given reason.
    Refused(&'static str),
}

const FALSE_VALUES: &str = "false 0";
const LINKED_INSTRUCTION_REFUSAL: &str =
    "links the instruction to another, but each instruction settles independently: remove the link, or make it INFO";
const CURRENCY_EXCHANGE_REFUSAL: &str =
    "requests a currency exchange, which is not supported: state only the amount to be paid";
const PHYSICAL_DELIVERY_REFUSAL: &str = "refers to physical certificates, which this ledger does not move";
const FINANCING_REFUSAL: &str =
    "belongs to a repo or a loan, whose closing leg would not be settled: send each leg as a trade";
const SUB_BALANCE_REFUSAL: &str = "specifies a sub-balance, but this ledger settles only from the available balance";
const PROPRIETARY_CODE_REFUSAL: &str =
    "is a proprietary code with an unknown meaning: use a standard code, or remove it";

/// A table that maps XML path patterns to whether the element is read, ignored or refused. `*` matches any prefix of an
/// element name, including the whole name. The first pattern that matches an element or one of its ancestors applies.
pub(super) type ElementTreatmentTable = &'static [(&'static str, ElementTreatment)];

pub(super) const INSTRUCTION_TREATMENTS: ElementTreatmentTable = &[
    ("TxId", Read("reference of the instruction")),
    ("SttlmTpAndAddtlParams/CmonId", Read("reference of the trade")),
    ("SttlmTpAndAddtlParams/SctiesMvmntTp", Read("direction")),
    ("SttlmTpAndAddtlParams/Pmt", Read("against payment or free")),
    (
        "SttlmTpAndAddtlParams/RcncltnInd",
        IgnoredIfValueIn(FALSE_VALUES, "marks the instruction as for reconciliation only, so it is not executed"),
    ),
    (
        "SttlmTpAndAddtlParams TradDtls/TradId TradDtls/CollTxId *SttlmPties/*/PrcgId",
        Ignored("a reference in another system"),
    ),
    // Elements that link the instruction to other instructions.
    ("NbCounts/TtlNb/TtlOfLkdInstrs", Read("number of linked instructions")),
    (
        "Lnkgs/PrcgPos/Cd",
        IgnoredIfValueIn("INFO", "requests linked settlement, but each instruction settles independently"),
    ),
    ("Lnkgs/PrcgPos Lnkgs/LkdQty", Refused(LINKED_INSTRUCTION_REFUSAL)),
    ("NbCounts Lnkgs", Ignored("a link for information")),
    // Elements that describe the trade and its settlement date.
    ("TradDtls/SttlmDt/Dt", Read("settlement date")),
    (
        "TradDtls/SttlmDt/DtCd",
        Refused("is not a date, so it is unknown when the instruction is due: specify the date"),
    ),
    ("TradDtls/LateDlvryDt", Refused("is a second delivery date: specify only the settlement date")),
    ("TradDtls/CcyToBuyOrSell TradDtls/FxAddtlDtls SttlmAmt/FXDtls", Refused(CURRENCY_EXCHANGE_REFUSAL)),
    (
        "TradDtls/DealPric TradDtls/NbOfDaysAcrd TradDtls/TpOfPric",
        Ignored("only the settlement amount is paid"),
    ),
    ("TradDtls/MtchgSts TradDtls/AffirmSts", Ignored("both sides must instruct regardless")),
    ("TradDtls/SttlmInstrPrcgAddtlDtls", Ignored("a remark")),
    ("TradDtls", Ignored("describes how the trade was made")),
    // Elements that identify the security and its quantity.
    ("FinInstrmId/ISIN FinInstrmId/OthrId/Id", Read("security")),
    ("FinInstrmId/OthrId/Sfx", Refused("may identify a different security: write the whole symbol in Id")),
    ("FinInstrmId FinInstrmAttrbts", Ignored("describes the security")),
    ("QtyAndAcctDtls/SttlmQty/Qty/AmtsdVal QtyAndAcctDtls/SttlmQty/OrgnlAndCurFace", {
        Refused("is an amortised value, which cannot be converted to units of the asset: use Unit or FaceAmt")
    }),
    ("QtyAndAcctDtls/SttlmQty", Read("quantity")),
    ("QtyAndAcctDtls/DnmtnChc QtyAndAcctDtls/QtyBrkdwn", Ignored("all units of an asset are fungible")),
    // Elements that identify the parties and their accounts.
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
    ("QtyAndAcctDtls/SfkpgPlc *SttlmPties/Dpstry", Ignored("the securities are held on the ledger")),
    (
        "QtyAndAcctDtls *SttlmPties/Pty1 CshPties/Dbtr CshPties/Cdtr",
        Ignored("describes a party or its account"),
    ),
    ("*SttlmPties", Ignored("a client in the first party's own books")),
    ("CshPties", Ignored("cash moves on the ledger, without agents")),
    ("OthrBizPties", Ignored("neither delivers nor receives")),
    (
        "StgSttlmInstrDtls",
        Refused("relies on standing settlement instructions, which are not supported: specify the parties"),
    ),
    // Elements that specify settlement parameters, such as a hold.
    ("SttlmParams/HldInd/Ind", Read("hold")),
    ("SttlmParams/HldInd/Rsn", Ignored("the reason does not affect the hold")),
    ("SttlmParams/Prty", Ignored("instructions settle as soon as they can")),
    ("SttlmParams/RpTp", Refused(FINANCING_REFUSAL)),
    ("SttlmParams/RtrLeg", IgnoredIfValueIn(FALSE_VALUES, FINANCING_REFUSAL)),
    ("SttlmParams/*/Prtry", Refused(PROPRIETARY_CODE_REFUSAL)),
    (
        "SttlmParams/SctiesTxTp",
        IgnoredIfValueIn(
            "TRAD BYIY CLAI CNCB COLI COLO CONV CORP ETFT FCTA INSP ISSU NETT NSYN OWNE OWNI PLAC PORT REAL REDI REDM RELE \
             RODE SUBS SWIF SWIT SYND",
            "indicates a transaction that is not a single delivery, such as a repo, a loan or a pair-off: send \
             each delivery as TRAD",
        ),
    ),
    (
        "SttlmParams/SttlmTxCond",
        IgnoredIfValueIn(
            "ADEA ASGN BUTC CLEN DIRT DLWM DRAW EXER EXPI FRCL KNOC NOMC PENS RESI RHYP SHOR TRAN UNEX",
            "is a condition that this ledger cannot enforce",
        ),
    ),
    (
        "SttlmParams/PrtlSttlmInd",
        IgnoredIfValueIn("NPAR PART PARC PARQ", "is not a partial settlement code"),
    ),
    (
        "SttlmParams/BlckTrad",
        IgnoredIfValueIn("BLCH", "is a block trade that settles through its child instructions: send those instead"),
    ),
    ("SttlmParams/FxStgInstr", IgnoredIfValueIn(FALSE_VALUES, CURRENCY_EXCHANGE_REFUSAL)),
    (
        "SttlmParams/LglRstrctns",
        IgnoredIfValueIn("NRST", "restricts who may hold the security, which is not checked"),
    ),
    ("SttlmParams/SttlmSysMtd", IgnoredIfValueIn("NSET", "requests a different settlement system")),
    ("SttlmParams/LttrOfGrnt", IgnoredIfValueIn(FALSE_VALUES, PHYSICAL_DELIVERY_REFUSAL)),
    (
        "SttlmParams/DlvrgSctiesSubBalTp/Id SttlmParams/RcvgSctiesSubBalTp/Id SttlmParams/CshSubBalTp/Id",
        IgnoredIfValueIn("AWAS", SUB_BALANCE_REFUSAL),
    ),
    (
        "SttlmParams/DlvrgSctiesSubBalTp SttlmParams/RcvgSctiesSubBalTp SttlmParams/CshSubBalTp",
        Ignored("identifies the issuer of the code"),
    ),
    (
        "SttlmParams/CCPElgblty SttlmParams/NetgElgblty SttlmParams/ElgblForColl SttlmParams/AutomtcBrrwg \
         SttlmParams/ModCxlAllwd",
        Ignored("a permission that requires no action"),
    ),
    ("SttlmParams/CshClrSys SttlmParams/SctiesRTGS", Ignored("both legs settle gross, and together")),
    ("SttlmParams", Ignored("is for registers, taxes or reports")),
    // Elements that specify cash amounts.
    ("SttlmAmt/Amt", Read("amount")),
    ("SttlmAmt/CdtDbtInd", Read("direction of the cash")),
    ("SttlmAmt/ValDt", Read("settlement date")),
    ("SttlmAmt OthrAmts", Ignored("describes how the settlement amount was calculated")),
    ("AddtlPhysOrRegnDtls", Refused(PHYSICAL_DELIVERY_REFUSAL)),
    ("SplmtryData", Refused("is an extension with an unknown meaning: remove it")),
];

pub(super) const CANCELLATION_TREATMENTS: ElementTreatmentTable = &[
    ("AcctOwnrTxId/SctiesSttlmTxId/TxId", Read("reference of the instruction")),
    ("AcctOwnrTxId/SctiesSttlmTxId/SctiesMvmntTp", Read("direction")),
    (
        "AcctOwnrTxId/SctiesSttlmTxId/Pmt TxDtls/TradDt TxDtls/SttlmDt TxDtls/SttlmAmt/CdtDbtInd TxDtls/SttlmAmt/OrgnlCcyAndOrdrdAmt",
        Ignored("the party and TxId identify the instruction"),
    ),
    ("AcctOwnrTxId", Refused("does not identify a settlement instruction: use SctiesSttlmTxId")),
    ("AcctSvcrTxId MktInfrstrctrTxId PrcrTxId", Ignored("a reference in another system")),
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
        Ignored("describes a party or its account"),
    ),
    ("TxDtls/*SttlmPties TxDtls/Invstr", Ignored("neither delivers nor receives")),
    ("TxDtls/FinInstrmId/ISIN TxDtls/FinInstrmId/OthrId/Id", Read("security")),
    (
        "TxDtls/FinInstrmId/OthrId/Sfx",
        Refused("may identify a different security: write the whole symbol in Id"),
    ),
    ("TxDtls/FinInstrmId", Ignored("describes the security")),
    (
        "TxDtls/SttlmQty/Qty/AmtsdVal TxDtls/SttlmQty/OrgnlAndCurFace",
        Refused("is an amortised value: use Unit or FaceAmt"),
    ),
    ("TxDtls/SttlmQty", Read("quantity")),
    ("TxDtls/SttlmAmt/Amt", Read("amount")),
    ("CxlRsn", Ignored("the reason does not affect the cancellation")),
    ("FxCxl/Ind", Ignored("currency exchange is not supported")),
    ("FxCxl", Refused(PROPRIETARY_CODE_REFUSAL)),
    ("SplmtryData", Refused("is an extension with an unknown meaning: remove it")),
];

/// Returns whether the element at `path` is read, ignored or refused. An element that matches no pattern is refused.
pub(super) fn treatment_for_path(table: ElementTreatmentTable, path: &str) -> ElementTreatment {
    let matches_path = |pattern: &str| {
        let mut names = path.split('/');
        let matches_name =
            |segment: &str, name: &str| segment.strip_prefix('*').map_or(segment == name, |end| name.ends_with(end));
        pattern.split('/').all(|segment| names.next().is_some_and(|name| matches_name(segment, name)))
    };
    let found = table.iter().find(|(patterns, _)| patterns.split_whitespace().any(matches_path));
    found.map_or(Refused("is not understood"), |(_, treatment)| *treatment)
}
