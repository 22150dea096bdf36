//! Tests that every element of sese.023 and sese.020 is read, ignored or refused. The schemas are not in the
//! repository, but `shape.txt` is derived from them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::process::Command;

use quick_xml::events::Event;
use trades::{
    LineOutcome, LineStatus, QueuedOutcome, QueuedStatus, TradeDifference, UnsettledReason, review_trade_file,
};

use crate::reading::{SAMPLE_MESSAGES, options, outcome, read, settled_amounts, write_response};

const ORDINARY_MESSAGE: &str = include_str!("ordinary.sese.023.xml");

/// The path of a published schema, such as `sese.023.001.11`.
pub(crate) fn schema_path(name: &str) -> String {
    let data = std::env::var("SERIATIM_TEST_DATA").expect("SERIATIM_TEST_DATA is not set: see CONTRIBUTING.md");
    format!("{data}/iso20022/{name}.xsd")
}

/// Maps each XML schema type to its children, as pairs of child name and child type. A `*` suffix on the name marks a
/// repeatable child, and a `|` suffix marks an alternative in a choice.
type SchemaTypes = BTreeMap<String, Vec<(String, String)>>;

fn derived_schema_types() -> SchemaTypes {
    let group = |(name, members): (&str, &str)| {
        let choice = if members.contains('|') { "|" } else { "" };
        let members =
            members.split_whitespace().filter(|it| *it != "|").map(|it| it.split_once(':').unwrap_or((it, "")));
        (
            name.to_owned(),
            members.map(|(name, group)| (format!("{name}{choice}"), group.to_owned())).collect(),
        )
    };
    include_str!("../../src/iso/shape.txt").lines().filter_map(|line| line.split_once(" = ")).map(group).collect()
}

/// Returns the paths of all elements and attributes that contain a value, starting from the schema type `group`.
fn value_paths(groups: &SchemaTypes, group: &str, parent_path: &str) -> BTreeSet<String> {
    let members = groups.get(group).map(Vec::as_slice).unwrap_or_default();
    let below = members.iter().flat_map(|(name, group)| value_paths(groups, group, &format!("{parent_path}/{name}")));
    let has_value = members.iter().all(|(name, _)| name.starts_with('@'));
    below.chain(has_value.then(|| parent_path[1..].to_owned())).collect()
}

/// Builds a message that contains only the element or attribute at `path`.
fn message_with_element(root: &str, path: &str) -> String {
    let (elements, attribute) =
        path.split_once("/@").map_or((path, String::new()), |(it, name)| (it, format!(" {name}=\"1\"")));
    let mut names = elements.rsplit('/');
    let last = names.next().unwrap();
    let inner = names.fold(format!("<{last}{attribute}>1</{last}>"), |inner, name| format!("<{name}>{inner}</{name}>"));
    format!("<{root}>{inner}</{root}>")
}

#[test]
fn every_element_is_read_ignored_or_refused_with_its_path() {
    let message_paths =
        |(group, root)| value_paths(&derived_schema_types(), group, "").into_iter().map(move |path| (root, path));
    let all: Vec<_> = [("instruction", "SctiesSttlmTxInstr"), ("cancellation", "SctiesTxCxlReq")]
        .into_iter()
        .flat_map(message_paths)
        .collect();
    assert!(all.len() > 1_000);
    let mut read_paths = BTreeSet::new();
    for (root, path) in all.iter().map(|(root, path)| (root, path.replace(['*', '|'], ""))) {
        let (message, element) = (message_with_element(root, &path), path.split("/@").next().unwrap());
        let (result, reviewed) =
            (read(&message).concat(), review_trade_file(Cursor::new(&message), options()).unwrap());
        assert!(!result.contains("is not understood") && !result.contains("is not in sese"), "{result}");
        let reading = reviewed.field_mapping_report().unwrap();
        let is_read = reading.used_fields_with_meanings.iter().any(|(listed, _)| *listed == path);
        let is_harmless = reading.ignored_fields.iter().any(|listed| listed.starts_with(&format!("{path} (")));
        assert!(is_read || is_harmless || result.contains(&format!(" {element}: ")), "{path}: {result}");
        read_paths.extend(is_read.then(|| path.clone()));
        for (unknown_path, reason) in
            [(format!("{element}/New"), "is not in sese"), (format!("{element}/@new"), "is not in sese")]
        {
            // The unknown child is reported, unless its parent element already caused a refusal.
            let result = read(message_with_element(root, &unknown_path)).concat();
            assert!(
                result.contains(&format!("{unknown_path}: {reason}")) || result.contains(&format!(" {element}: ")),
                "{result}"
            );
        }
    }
    assert!(["TxId", "SttlmAmt/Amt/@Ccy", "SttlmParams/HldInd/Ind"].iter().all(|path| read_paths.contains(*path)));
}

#[test]
fn an_ordinary_message_with_many_details_settles() {
    assert_eq!(read(ORDINARY_MESSAGE), ["TRADE-4711: AAAADEFFXXX 250000 DE0001102580 <> BBBBFRPPXXX 251234.56 EUR"]);
}

#[test]
fn a_copy_indicator_in_a_header_applies_to_the_following_messages() {
    let message =
        &ORDINARY_MESSAGE[ORDINARY_MESSAGE.find("<Document").unwrap()..ORDINARY_MESSAGE.find("</Envelope>").unwrap()];
    for (shape, expected) in [
        ("<a>CM</a><a>M</a>", "copy, settles"),
        ("<a>CMM</a>", "copy, copy"),
        ("<a><b>C</b><b>M</b></a>", "copy"),
        ("<a>CMHM</a>", "copy, settles"),
        ("<a>MC</a><a>MH</a>", "refused"),
        ("<a>MH</a>", "settles"),
    ] {
        let part = |letter| match letter {
            'C' => "<AppHdr><CpyDplct>CODU</CpyDplct></AppHdr>".to_owned(),
            'H' => "<AppHdr><PssblDplct>true</PssblDplct><Rltd><CpyDplct>COPY</CpyDplct></Rltd></AppHdr>".to_owned(),
            'M' => message.to_owned(),
            other => other.to_string(),
        };
        let kind =
            |line: &String| ["refused", "copy"].into_iter().find(|word| line.contains(word)).unwrap_or("settles");
        let found: Vec<&str> = read(shape.chars().map(part).collect::<String>()).iter().map(kind).collect();
        assert_eq!(found.join(", "), expected, "{shape}");
    }
}

#[test]
fn unsupported_messages_are_reported_instead_of_skipped() {
    let modification = "<SctiesSttlmCondsModReq><ReqDtls><Ref><AcctOwnrTxId>BOB-2</AcctOwnrTxId></Ref></ReqDtls></SctiesSttlmCondsModReq>";
    for (other, expected) in [
        (modification, "BOB-2: SctiesSttlmCondsModReq: is not supported"),
        ("<Document><Payment><Amt>1</Amt></Payment></Document>", "Document: is not supported"),
        (
            "<Trf xmlns=\"urn:iso:std:iso:20022:tech:xsd:pacs.009.001.08\"><Id>1</Id></Trf>",
            "Trf: is not supported",
        ),
        ("<SctiesTxCxlReq><AcctSvcrTxId>1</AcctSvcrTxId></SctiesTxCxlReq>", "TxId: is missing"),
    ] {
        let lines = read(SAMPLE_MESSAGES.replace("</Messages>", &format!("{other}</Messages>")));
        assert!(lines.len() == 4 && lines[3].contains(expected), "{lines:?}");
    }
}

#[test]
#[ignore = "needs iso20022-schemas"]
fn the_element_list_matches_the_published_schema() {
    for (version, root, group) in [
        ("023.001.11", "SecuritiesSettlementTransactionInstructionV11", "instruction"),
        ("020.001.07", "SecuritiesTransactionCancellationRequestV07", "cancellation"),
    ] {
        assert_eq!(
            value_paths(&published_schema_types(version), root, ""),
            value_paths(&derived_schema_types(), group, "")
        );
    }
}

fn published_schema_types(version: &str) -> SchemaTypes {
    let schema = std::fs::read_to_string(schema_path(&format!("sese.{version}"))).unwrap();
    let (mut reader, mut groups) = (quick_xml::Reader::from_str(&schema), SchemaTypes::new());
    let (mut group, mut choice) = (String::new(), "");
    loop {
        let tag = match reader.read_event().unwrap() {
            Event::Eof => break,
            Event::Start(tag) | Event::Empty(tag) => tag,
            Event::End(_)
            | Event::Text(_)
            | Event::CData(_)
            | Event::Comment(_)
            | Event::Decl(_)
            | Event::PI(_)
            | Event::DocType(_)
            | Event::GeneralRef(_) => continue,
        };
        let value = |name| tag.try_get_attribute(name).unwrap().map(|it| it.value.into_owned());
        let (name, repeats) = (value("name").unwrap_or_default(), value("maxOccurs").is_some_and(|most| most != "1"));
        let member = match tag.local_name().as_ref() {
            "complexType" => {
                (group, choice) = (name, "");
                continue;
            }
            "choice" => {
                choice = "|";
                continue;
            }
            "element" => format!("{name}{}{choice}", if repeats { "*" } else { "" }),
            "attribute" => format!("@{name}"),
            _ => continue,
        };
        groups.entry(group.clone()).or_default().push((member, value("type").unwrap()));
    }
    groups
}

#[test]
#[ignore = "needs iso20022-schemas, xmllint"]
fn responses_are_valid_against_the_published_schema() {
    use TradeDifference::{
        BothQuantities, Counterparty, DeliveredAsset, DeliveredQuantity, Direction, PaymentType, ReceivedAsset,
        ReceivedQuantity, SettlementDate,
    };
    let differences = [
        Counterparty,
        PaymentType,
        Direction,
        DeliveredAsset,
        ReceivedAsset,
        BothQuantities,
        DeliveredQuantity,
        ReceivedQuantity,
        SettlementDate,
    ];
    let reasons = [
        UnsettledReason::FutureDate,
        UnsettledReason::Held,
        UnsettledReason::Cancelled,
        UnsettledReason::InvalidReference,
        UnsettledReason::PartyInsufficientFunds,
    ];
    let reasons = reasons
        .into_iter()
        .chain([UnsettledReason::CounterpartyInsufficientFunds, UnsettledReason::ReferenceMismatch])
        .chain(differences.map(UnsettledReason::TermsMismatch));
    let reasons: Vec<Option<UnsettledReason>> = reasons.map(Some).chain([None]).collect();
    let detail = "<a & \u{1}> ".repeat(50);
    let mut outcomes = vec![
        outcome(LineStatus::DryRunPassed, ""),
        LineOutcome { is_outcome_unknown: true, ..outcome(LineStatus::Failed, &detail) },
    ];
    for status in [LineStatus::AwaitingCounterparty, LineStatus::NotDue, LineStatus::Failed] {
        outcomes.extend(reasons.iter().map(|reason| LineOutcome { reason: *reason, ..outcome(status, &detail) }));
    }
    for (status, is_caused_by_counterparty) in
        QueuedStatus::ALL.into_iter().flat_map(|status| [(status, false), (status, true)])
    {
        for (is_matched, reason) in [
            (None, None),
            (Some(true), None),
            (Some(false), None),
            (Some(false), Some(UnsettledReason::ReferenceMismatch)),
        ] {
            let queued = QueuedOutcome {
                status,
                is_matched: is_matched.or((status == QueuedStatus::Unmatched).then_some(false)),
                is_caused_by_counterparty,
            };
            outcomes.push(LineOutcome {
                queued_outcome: Some(queued),
                reason,
                ..outcome(LineStatus::AwaitingCounterparty, &detail)
            });
        }
    }
    let mut responses: Vec<Vec<u8>> = outcomes.iter().map(|outcome| write_response(SAMPLE_MESSAGES, outcome)).collect();
    responses.push(write_response("<Document><Other/></Document>", &outcome(LineStatus::Failed, "no")));
    for (from, to) in [
        ("", ""),
        ("DE0001102580", "bond"),
        ("EUR", "USDC"),
        ("250000", "0.1234567"),
        ("251234.56", "1.1234567"),
        ("4711", &"7".repeat(50)),
    ] {
        let settled =
            Some(settled_amounts(&"250000 DE0001102580".replace(from, to), &"251234.56 EUR".replace(from, to)));
        responses.push(write_response(
            ORDINARY_MESSAGE.replace(from, to),
            &LineOutcome { settled_amounts: settled, ..outcome(LineStatus::Settled, "") },
        ));
    }
    for settled in [None, Some(settled_amounts("1 BOND", ""))] {
        let cancellation = message_with_element("SctiesTxCxlReq", "AcctOwnrTxId/SctiesSttlmTxId/TxId");
        responses.push(write_response(
            cancellation,
            &LineOutcome { settled_amounts: settled, ..outcome(LineStatus::Failed, &detail) },
        ));
    }
    responses.push(write_response(SAMPLE_MESSAGES, &outcome(LineStatus::Settled, "")));
    let directory = tempfile::tempdir().unwrap();
    let responses = String::from_utf8(responses.concat()).unwrap();
    let mut documents: Vec<&str> = responses.lines().filter(|line| line.starts_with("<Document")).collect();
    documents.push(
        &ORDINARY_MESSAGE[ORDINARY_MESSAGE.find("<Document").unwrap()..ORDINARY_MESSAGE.find("</Envelope>").unwrap()],
    );
    for version in ["sese.023.001.11", "sese.024.001.12", "sese.025.001.11"] {
        let mut xmllint = Command::new("xmllint");
        xmllint.args(["--noout", "--schema", &schema_path(version)]);
        for (number, document) in documents.iter().enumerate().filter(|(_, it)| it.contains(&format!("{version}\""))) {
            let file = directory.path().join(format!("{number}.xml"));
            std::fs::write(&file, document).unwrap();
            xmllint.arg(file);
        }
        let output = xmllint.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}
