//! Checks that every element of an ISO 20022 message is defined in the schema and is supported by this ledger.

use std::collections::BTreeMap;

use super::messages::{CANCELLATION, INSTRUCTION, IsoElement};
use super::treatments::{self, ElementTreatment, Treatments};
use crate::fault::{LineFault, quoted};
use crate::mapping::ReadingReport;

const ELEMENT_GROUPS: &str = include_str!("shape.txt");

/// The ISO 20022 elements seen in a file so far, indexed by schema and path.
#[derive(Debug, Default)]
pub(super) struct SeenElements(BTreeMap<&'static str, BTreeMap<String, KnownElement>>);

/// An element or attribute that the schema defines at a particular path.
#[derive(Debug, Clone, Copy)]
struct KnownElement {
    treatment: ElementTreatment,
    may_repeat: bool,
    /// The children that the element may contain, as listed for its group in `shape.txt`.
    members: &'static str,
}

impl SeenElements {
    /// Validates the elements of an instruction or a cancellation, and fails at the first unknown or unsupported
    /// element.
    pub(super) fn validate(&mut self, message: &str, elements: &[IsoElement]) -> Result<(), LineFault> {
        let (schema, root, treatments) = match message {
            INSTRUCTION => ("sese.023.001.11", "instruction", treatments::INSTRUCTION_TREATMENTS),
            CANCELLATION => ("sese.020.001.07", "cancellation", treatments::CANCELLATION_TREATMENTS),
            _ => return Ok(()),
        };
        let seen = self.0.entry(schema).or_default();
        // For each ancestor of the current element, track its allowed children and the children seen so far.
        let mut open_groups: Vec<(&str, Vec<&str>)> = vec![(members_of(root), Vec::new())];
        for element in elements {
            let fault = |reason: &str| LineFault::new(&element.path, reason);
            open_groups.truncate(element.depth + 1);
            let Some((siblings, seen_children)) = open_groups.last_mut() else { continue };
            let name = element.path.rsplit('/').next().unwrap_or_default();
            let known = Self::look_up_element(seen, treatments, &element.path, name, siblings);
            let known =
                known.ok_or_else(|| fault(&format!("is not in {schema}, so its meaning is unknown: remove it")))?;
            match seen_children.iter().find(|other| **other == name || siblings.contains('|')) {
                Some(other) if *other != name => {
                    return Err(fault(&format!("cannot be combined with {other}: specify only one")));
                }
                Some(_) if !known.may_repeat => return Err(fault("appears twice")),
                Some(_) => {}
                None => seen_children.push(name),
            }
            known.check(element).map_err(|reason| fault(&reason))?;
            open_groups.push((known.members, Vec::new()));
        }
        Ok(())
    }

    /// Lists the elements that contain a value, divided into those that were read and those that were ignored.
    pub(super) fn reading(&self) -> ReadingReport {
        let mut reading = ReadingReport { lists_elements: true, ..ReadingReport::default() };
        for (path, known) in self.0.values().flatten().filter(|(_, known)| known.has_text()) {
            match known.treatment {
                ElementTreatment::Read(meaning) => reading.read.push((path.clone(), meaning)),
                ElementTreatment::IgnoredIf(..) => reading.read.push((path.clone(), "condition")),
                ElementTreatment::Ignored(reason) => reading.not_read.push(format!("{path} ({reason})")),
                ElementTreatment::Refused(_) => {}
            }
        }
        reading
    }

    fn look_up_element(
        seen: &mut BTreeMap<String, KnownElement>,
        treatments: Treatments,
        path: &str,
        name: &str,
        siblings: &'static str,
    ) -> Option<KnownElement> {
        if let Some(known) = seen.get(path) {
            return Some(*known);
        }
        let mut members = siblings.split_whitespace().map(|member| member.split_once(':').unwrap_or((member, "")));
        let (schema_name, group) =
            members.find(|(schema_name, _)| schema_name.trim_end_matches('*') == name && name != "|")?;
        let known = KnownElement {
            treatment: treatments::for_path(treatments, path),
            may_repeat: schema_name.ends_with('*'),
            members: members_of(group),
        };
        seen.insert(path.to_owned(), known);
        Some(known)
    }
}

impl KnownElement {
    fn has_text(&self) -> bool {
        self.members.is_empty() || self.members.starts_with('@')
    }

    fn check(&self, element: &IsoElement) -> Result<(), String> {
        if element.has_foreign_namespace {
            return Err("is in a different namespace from its message".to_owned());
        }
        match self.treatment {
            _ if !self.has_text() && element.text.is_empty() => Ok(()),
            _ if !self.has_text() => {
                Err(format!("contains the text {} where child elements are expected", quoted(&element.text)))
            }
            ElementTreatment::Refused(reason) => Err(reason.to_owned()),
            ElementTreatment::IgnoredIf(values, reason) if !values.split_whitespace().any(|it| it == element.text) => {
                Err(format!("{} {reason}", quoted(&element.text)))
            }
            ElementTreatment::Read(_) | ElementTreatment::Ignored(_) | ElementTreatment::IgnoredIf(..) => Ok(()),
        }
    }
}

fn members_of(group: &str) -> &'static str {
    let mut groups = ELEMENT_GROUPS.lines().filter_map(|line| line.split_once(" = "));
    groups.find(|(name, _)| *name == group).map_or("", |(_, members)| members)
}
