//! Tests that recorded histories are exported faithfully in the formats of external checkers.

use std::collections::{BTreeMap, BTreeSet};

use chaos_tests::check::{registers, to_registers_edn};
use chaos_tests::history::{ClientCall, Operation, to_edn, to_json_lines};

use super::recorded_run::RecordedRun;

#[tokio::test]
async fn an_exported_history_pairs_each_invocation_with_one_completion() {
    let run = RecordedRun::record(3, 60).await;
    let operations = run.journal.operations();
    let text = to_json_lines(operations);
    let events: Vec<serde_json::Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(events.len(), 2 * operations.len());
    let mut open = BTreeMap::new();
    let mut last = 0;
    for event in &events {
        let (process, time) = (event["process"].as_u64().unwrap(), event["time"].as_u64().unwrap());
        assert!(time >= last);
        last = time;
        if event["type"] == "invoke" {
            assert_eq!(open.insert(process, event["f"].clone()), None, "one call at a time");
        } else {
            assert_eq!(open.remove(&process), Some(event["f"].clone()));
        }
    }
    assert!(open.is_empty());
    assert!(events.iter().any(|event| event["type"] == "fail") && events.iter().any(|event| event["type"] == "ok"));
}

#[tokio::test]
async fn the_edn_export_has_balanced_brackets_and_two_events_per_operation() {
    let run = RecordedRun::record(3, 20).await;
    let text = to_edn(run.journal.operations());
    assert_eq!(text.lines().count(), 2 * run.journal.operations().len());
    for line in text.lines() {
        assert!(line.starts_with("{:index ") && line.ends_with('}'), "{line}");
        let count = |brackets: &[char]| line.chars().filter(|found| brackets.contains(found)).count();
        assert_eq!(count(&['{', '[']), count(&['}', ']']), "{line}");
    }
}

/// The subset of EDN that the export uses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Edn {
    Nil,
    Integer(u64),
    Keyword(String),
    Text(String),
    Vector(Vec<Edn>),
    Map(BTreeMap<Edn, Edn>),
}

impl Edn {
    /// Parses a whole line.
    fn parse(line: &str) -> Self {
        let mut rest = line;
        let value = Self::read(&mut rest);
        assert_eq!(rest, "", "nothing stands behind the value: {line}");
        value
    }

    /// Parses one value at the beginning of the text.
    fn read(text: &mut &str) -> Self {
        let opening = text.chars().next().expect("a value");
        match opening {
            '[' => Self::Vector(Self::read_until(text, ']')),
            '{' => {
                let items = Self::read_until(text, '}');
                assert_eq!(items.len() % 2, 0, "a map has pairs");
                let pairs = items.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone()));
                let map: BTreeMap<Self, Self> = pairs.collect();
                assert_eq!(map.len() * 2, items.len(), "a key stands in a map once");
                Self::Map(map)
            }
            '"' => {
                let (content, rest) = text[1..].split_once('"').expect("a text ends");
                assert!(!content.contains('\\'), "no text of ours needs escapes");
                *text = rest;
                Self::Text(content.to_owned())
            }
            _ => {
                let end = text.find([' ', ',', ']', '}']).unwrap_or(text.len());
                let (token, rest) = text.split_at(end);
                *text = rest;
                match token.strip_prefix(':') {
                    Some(keyword) => Self::Keyword(keyword.to_owned()),
                    None if token == "nil" => Self::Nil,
                    None => Self::Integer(token.parse().unwrap()),
                }
            }
        }
    }

    fn read_until(text: &mut &str, closing: char) -> Vec<Self> {
        *text = &text[1..];
        let mut items = Vec::new();
        loop {
            *text = text.trim_start_matches([' ', ',']);
            if let Some(rest) = text.strip_prefix(closing) {
                *text = rest;
                return items;
            }
            items.push(Self::read(text));
        }
    }

    fn field(&self, key: &str) -> &Self {
        let Self::Map(fields) = self else { panic!("{self:?} is no map") };
        &fields[&Self::Keyword(key.to_owned())]
    }

    fn integer(&self) -> u64 {
        let Self::Integer(number) = self else { panic!("{self:?} is no number") };
        *number
    }

    fn keyword(&self) -> &str {
        let Self::Keyword(keyword) = self else { panic!("{self:?} is no keyword") };
        keyword
    }

    /// Returns the key and the value of a `[key value]` vector, as used by `jepsen.independent`.
    fn key_and_value(&self) -> (&str, &Self) {
        let Self::Vector(items) = self else { panic!("{self:?} is no tuple") };
        let [Self::Text(key), value] = items.as_slice() else { panic!("{self:?} is no tuple") };
        (key, value)
    }

    fn integer_pair(&self) -> (u64, u64) {
        let Self::Vector(items) = self else { panic!("{self:?} is no pair") };
        let [old, new] = items.as_slice() else { panic!("{self:?} is no pair") };
        (old.integer(), new.integer())
    }
}

/// Returns a recorded run in which some submissions have no response.
async fn run_with_unknown_outcomes() -> (RecordedRun, Vec<Operation>) {
    let run = RecordedRun::record_with_contention(3, 200).await;
    let mut operations = run.journal.operations().to_vec();
    for operation in operations.iter_mut().skip(20).step_by(7) {
        if let ClientCall::Submission { responses: outcomes, .. } = &mut operation.call {
            outcomes.fill(None);
            operation.responded_at = None;
        }
    }
    (run, operations)
}

#[tokio::test]
async fn the_register_history_has_the_format_of_knossos() {
    let (run, operations) = run_with_unknown_outcomes().await;
    let text = to_registers_edn(&operations, &run.registers);
    let events: Vec<Edn> = text.lines().map(Edn::parse).collect();
    let calls: usize = registers::histories_by_party(&operations, &run.registers).values().map(Vec::len).sum();
    assert_eq!(events.len(), 2 * calls);
    let mut open: BTreeMap<u64, &Edn> = BTreeMap::new();
    let (mut last_time, mut lost) = (0, BTreeSet::new());
    let mut kinds: BTreeMap<(&str, &str), u32> = BTreeMap::new();
    for (index, event) in (0..).zip(&events) {
        assert_eq!(event.field("index").integer(), index, "indices are those of the lines");
        let (process, time) = (event.field("process").integer(), event.field("time").integer());
        assert!(time >= last_time, "times never go back");
        last_time = time;
        let (kind, function) = (event.field("type").keyword(), event.field("f").keyword());
        *kinds.entry((function, kind)).or_default() += 1;
        let (key, value) = event.field("value").key_and_value();
        if kind == "invoke" {
            assert!(!lost.contains(&process), "a process that does not know what happened calls no more");
            assert!(open.insert(process, event).is_none(), "one call of a process at a time");
            assert_eq!(*value == Edn::Nil, function == "read", "{event:?}");
            continue;
        }
        let invoked = open.remove(&process).expect("a completion has its invocation");
        assert_eq!(invoked.field("f"), event.field("f"));
        assert_eq!(invoked.field("value").key_and_value().0, key, "it is about the same register");
        match function {
            "read" => assert!(kind == "ok" && matches!(value, Edn::Integer(_)), "{event:?}"),
            "write" => assert_eq!((value, value.integer() > 0), (invoked.field("value").key_and_value().1, true)),
            "cas" => {
                assert_eq!(value, invoked.field("value").key_and_value().1);
                assert!(value.integer_pair().0 != value.integer_pair().1, "{event:?}");
            }
            other => panic!("{other} is none of a register's functions"),
        }
        if kind == "info" {
            lost.insert(process);
        }
    }
    assert!(open.is_empty(), "every invocation has its completion");
    for kind in [("write", "ok"), ("cas", "ok"), ("cas", "fail"), ("cas", "info"), ("read", "ok")] {
        assert!(kinds.contains_key(&kind), "{kind:?} is in none of {kinds:?}");
    }
}

/// Replays the exported lines one after another on registers like Knossos' `(cas-register 0)`.
fn replay_events(events: &[Edn]) -> Result<(), String> {
    let mut values: BTreeMap<&str, u64> = BTreeMap::new();
    for event in events {
        let (key, value) = event.field("value").key_and_value();
        let current = values.entry(key).or_default();
        match (event.field("type").keyword(), event.field("f").keyword()) {
            ("ok", "write") => *current = value.integer(),
            ("ok", "cas") if value.integer_pair().0 == *current => *current = value.integer_pair().1,
            ("ok", "read") if value.integer() == *current => {}
            ("fail" | "invoke", _) => {}
            _ => return Err(format!("{event:?} where {current} is held")),
        }
    }
    Ok(())
}

/// A recorded run makes its calls sequentially, so the exported lines must replay correctly in file order.
#[tokio::test]
async fn the_exported_register_values_replay_in_order() {
    let run = RecordedRun::record(5, 150).await;
    let text = to_registers_edn(run.journal.operations(), &run.registers);
    let mut events: Vec<Edn> = text.lines().map(Edn::parse).collect();
    assert_eq!(replay_events(&events), Ok(()));
    let is_read = |event: &&mut Edn| event.field("f").keyword() == "read" && event.field("type").keyword() == "ok";
    let Some(Edn::Map(fields)) = events.iter_mut().rfind(is_read) else { panic!("there are reads") };
    let value = fields.get_mut(&Edn::Keyword("value".to_owned())).unwrap();
    let Edn::Vector(items) = value else { panic!("a tuple") };
    items[1] = Edn::Integer(items[1].integer() + 1);
    assert!(replay_events(&events).is_err(), "another value is noticed");
}
