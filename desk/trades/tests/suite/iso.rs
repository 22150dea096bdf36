//! Tests ISO 20022 settlement instructions and their responses.

use trades::LineStatus;

use crate::reading::{SAMPLE_MESSAGES, encoding_variants, line_numbers, outcome, read, write_response};

const EXPECTED_SUMMARIES: [&str; 3] =
    ["S-5001: bob 5 BOND <> alice 502.50 USD", "S-5001: alice 502.50 USD <> bob 5 BOND", "BOB-2: bob pay alice 1 BOND"];

fn first_message() -> &'static str {
    &SAMPLE_MESSAGES
        [SAMPLE_MESSAGES.find("<Document").unwrap()..SAMPLE_MESSAGES.find("</Document>").unwrap() + "</Document>".len()]
}

#[test]
fn version_prefix_envelope_and_encoding_do_not_matter() {
    let header = "<Message><AppHdr><BizMsgIdr>1</BizMsgIdr></AppHdr><!-- one --><Document ";
    for text in [
        SAMPLE_MESSAGES.to_owned(),
        SAMPLE_MESSAGES.replace("001.11", "001.09"),
        SAMPLE_MESSAGES.replace('<', "<s:").replace("<s:/", "</s:").replace("<s:?", "<?").replace("xmlns", "xmlns:s"),
        SAMPLE_MESSAGES.replace("<Document ", header).replace("</Document>", "</Document></Message>"),
        SAMPLE_MESSAGES
            .replace("<Messages>", "")
            .replace("</Messages>", "")
            .replace("<Doc", "<?xml version=\"1.0\"?><Doc"),
        SAMPLE_MESSAGES.replace("S-5001", "\n S&#45;<![CDATA[50]]>01 "),
        SAMPLE_MESSAGES.replace('\n', ""),
    ] {
        for file in encoding_variants(&text) {
            assert_eq!(read(file), EXPECTED_SUMMARIES, "{text}");
        }
    }
    assert_eq!(line_numbers(SAMPLE_MESSAGES)[..2], [4, 24]);
}

#[test]
fn an_instruction_is_read_unambiguously_or_refused() {
    let owner = "<AcctOwnr><Id><PrtryId><Id>bob</Id><Issr>Seriatim</Issr></PrtryId></Id></AcctOwnr>";
    for (from, to, expected) in [
        ("<CmonId>S-5001</CmonId>", "", "BOB-1: bob 5 BOND"),
        (owner, "<AcctOwnr><Id><AnyBIC>BOBBDEFF</AnyBIC></Id></AcctOwnr>", ": BOBBDEFF 5 BOND"),
        (owner, "", ": alice 5 BOND"),
        ("<FinInstrmId>", "<FinInstrmId><ISIN>XS0000000009</ISIN>", "5 XS0000000009"),
        ("Unit>", "FaceAmt>", "bob 5 BOND"),
        ("502.50", "1.500", "alice 1.500 USD"),
        ("2025-11-17", "2027-01-16+01:00", "on 2027-01-16"),
        ("<SttlmParams>", "<SttlmParams><HldInd><Ind>true</Ind></HldInd>", " held"),
        ("<SttlmParams>", "<SttlmParams><HldInd>1</HldInd>", " held"),
        ("<SttlmParams>", "<SttlmParams><HldInd><Ind>yes</Ind></HldInd>", "neither true nor false"),
        (
            "<SttlmParams>",
            "<SttlmParams><HldInd><Rsn><Cd><Cd>PTYH</Cd></Cd></Rsn></HldInd>",
            "HldInd/Ind: is missing",
        ),
        ("<Dt>2025-11-17</Dt>", "<DtTm>2027-01-15T23:00:00-08:00</DtTm>", " at 1800082800000"),
        ("<Dt>2025-11-17</Dt>", "<DtTm>2027-01-16T01:00:00.5+14:00</DtTm>", " at 1800010800500"),
        ("<Dt>2025-11-17</Dt>", "<DtTm>2027-01-15T24:00:00</DtTm>", " on 2027-01-16"),
        ("2025-11-17", "2025-11-17 or later", "is not a date"),
        ("<Dt><Dt>2025-11-17</Dt></Dt>", "<DtCd><Cd>WISS</Cd></DtCd>", "SttlmDt/DtCd/Cd: is not a date"),
        ("</CdtDbtInd>", "</CdtDbtInd><ValDt><Dt>2027-02-01</Dt></ValDt>", "SttlmAmt/ValDt: differs from"),
        ("APMT", "FREE", "SttlmAmt/Amt: would not be paid"),
        ("TRAD", "REPU", "SctiesTxTp/Cd: \"REPU\""),
        ("</SctiesTxTp>", "</SctiesTxTp><SttlmTxCond><Cd>RPTO</Cd></SttlmTxCond>", "SttlmTxCond/Cd: \"RPTO\""),
        ("</CmonId>", "</CmonId><RcncltnInd>true</RcncltnInd>", "for reconciliation only"),
        ("Unit>", "AmtsdVal>", "amortised"),
        ("</Unit>", "</Unit><FaceAmt>5000</FaceAmt>", "FaceAmt: cannot be combined with Unit"),
        ("<TradDtls>", "<TradDtls><UnqTxIdr>1</UnqTxIdr>", "TradDtls/UnqTxIdr: is not in sese.023"),
        ("<TradDtls>", "<TradDtls>not yet", "where child elements are expected"),
        ("<TxId>", "<TxId test=\"true\">", "TxId/@test: is not in sese.023"),
        ("<CmonId>", "<CmonId xmlns=\"urn:other\">", "CmonId: is in a different namespace"),
        ("</TradDtls>", "</TradDtls><TradDtls/>", "TradDtls: appears twice"),
        ("sese.023", "sese.033", "only sese.023"),
        ("502.50", "502,50", "is not a positive number"),
        ("CRDT", "DBIT", "the same direction"),
        ("APMT", "DVP", "neither APMT nor FREE"),
        ("SttlmAmt>", "OthrAmts>", "SttlmAmt/Amt: is missing"),
        ("<Unit>5</Unit>", "<Unit>5</Unit><Unit>6</Unit>", "appears twice"),
        ("<TradDtls>", "<Lnkgs><PrcgPos><Cd>WITH</Cd></PrcgPos></Lnkgs><TradDtls>", "linked"),
        ("SctiesSttlmTxInstr", "SctiesTxCxlReq", "only sese.023"),
        ("SctiesSttlmTxInstr", "FIToFICstmrCdtTrf", "only sese.023"),
        ("</Document>", "", "refused: line 21: the file ends"),
        ("</TxId>", "</Tx>", "refused: line 3: the XML is not well-formed"),
        (
            "<Document ",
            "<!DOCTYPE d [<!ENTITY a \"b\">]><Document ",
            "refused: line 1: the file has a DOCTYPE",
        ),
        ("BOB-1", "&a;", "refused: line 3: an entity"),
        ("BOB-1", &"x".repeat(400_000), "exceeds 256 KiB"),
        ("BOB-1", &"<a>".repeat(100), "nested"),
    ] {
        let found = read(first_message().replace(from, to)).concat();
        assert!(found.contains(expected), "{expected}: {found}");
    }
}

#[test]
fn each_outcome_produces_the_matching_response_message() {
    for (status, parts) in [
        (LineStatus::Settled, ["sese.025", "<SttldAmt><Amt Ccy=\"USD\">502.50</Amt><CdtDbtInd>CRDT"]),
        (LineStatus::AwaitingCounterparty, ["sese.024", "<Umtchd><Rsn><Cd><Cd>CMIS"]),
        (LineStatus::NotDue, ["sese.024", "<Cd>FUTU</Cd>"]),
        (LineStatus::Failed, ["<Rjctd>", "<AddtlRsnInf>307 a &lt; b</AddtlRsnInf>"]),
        (LineStatus::DryRunPassed, ["sese.024", "<Id>DRYR</Id>"]),
    ] {
        let response = String::from_utf8(write_response(first_message(), &outcome(status, "a < b"))).unwrap();
        assert!(
            parts.iter().all(|part| response.contains(part)) && response.contains("<AcctOwnrTxId>BOB-1<"),
            "{response}"
        );
        assert!(!response.contains("<Messages>"));
        let reread = read(write_response(SAMPLE_MESSAGES, &outcome(status, "a < b")));
        assert_eq!(reread.iter().filter(|line| line.contains("only sese.023")).count(), 3, "{reread:?}");
    }
}
