//! Checks that every element of an ISO 20022 message is defined in the schema and is supported by this ledger.

use std::collections::BTreeMap;

use super::messages::{CANCELLATION_ROOT_ELEMENT, INSTRUCTION_ROOT_ELEMENT, IsoElement};
use super::treatments::{self, ElementTreatment, ElementTreatmentTable};
use crate::fault::{LineFault, quoted};
use crate::mapping::FieldMappingReport;

const ALLOWED_CHILD_ELEMENTS_TABLE: &str = include_str!("shape.txt");

/// The ISO 20022 elements seen in a file so far, indexed by schema and path.
#[derive(Debug, Default)]
pub(super) struct SeenElements(BTreeMap<&'static str, BTreeMap<String, KnownElement>>);

/// An element or attribute that the schema defines at a particular path.
#[derive(Debug, Clone, Copy)]
struct KnownElement {
    treatment: ElementTreatment,
    may_repeat: bool,
    /// The children that the element may contain, as listed for its group in `shape.txt`.
    allowed_children: &'static str,
}

impl SeenElements {
    /// Validates the elements of an instruction or a cancellation, and fails at the first unknown or unsupported
    /// element.
    pub(super) fn validate(&mut self, message: &str, elements: &[IsoElement]) -> Result<(), LineFault> {
        let (schema, root, treatments) = match message {
            INSTRUCTION_ROOT_ELEMENT => ("sese.023.001.11", "instruction", treatments::INSTRUCTION_TREATMENTS),
            CANCELLATION_ROOT_ELEMENT => ("sese.020.001.07", "cancellation", treatments::CANCELLATION_TREATMENTS),
            _ => return Ok(()),
        };
        let elements_by_path = self.0.entry(schema).or_default();
        // For each ancestor of the current element, track its allowed children and the children seen so far.
        let mut open_groups: Vec<(&str, Vec<&str>)> = vec![(allowed_children_of(root), Vec::new())];
        for element in elements {
            let fault = |reason: &str| LineFault::new(&element.path, reason);
            open_groups.truncate(element.depth + 1);
            let Some((siblings, seen_children)) = open_groups.last_mut() else { continue };
            let name = element.path.rsplit('/').next().unwrap_or_default();
            let definition = Self::look_up_element(elements_by_path, treatments, &element.path, name, siblings);
            let definition = definition
                .ok_or_else(|| fault(&format!("is not in {schema}, so its meaning is unknown: remove it")))?;
            match seen_children.iter().find(|other| **other == name || siblings.contains('|')) {
                Some(other) if *other != name => {
                    return Err(fault(&format!("cannot be combined with {other}: specify only one")));
                }
                Some(_) if !definition.may_repeat => return Err(fault("appears twice")),
                Some(_) => {}
                None => seen_children.push(name),
            }
            definition.check(element).map_err(|reason| fault(&reason))?;
            open_groups.push((definition.allowed_children, Vec::new()));
        }
        Ok(())
    }

    /// Lists the elements that contain a value, divided into those that were read and those that were ignored.
    pub(super) fn field_mapping_report(&self) -> FieldMappingReport {
        let mut report = FieldMappingReport { is_for_xml_file: true, ..FieldMappingReport::default() };
        for (path, known) in self.0.values().flatten().filter(|(_, known)| known.may_contain_text()) {
            match known.treatment {
                ElementTreatment::Read(meaning) => report.used_fields_with_meanings.push((path.clone(), meaning)),
                ElementTreatment::IgnoredIfValueIn(..) => {
                    report.used_fields_with_meanings.push((path.clone(), "condition"))
                }
                ElementTreatment::Ignored(reason) => report.ignored_fields.push(format!("{path} ({reason})")),
                ElementTreatment::Refused(_) => {}
            }
        }
        report
    }

    fn look_up_element(
        seen: &mut BTreeMap<String, KnownElement>,
        treatments: ElementTreatmentTable,
        path: &str,
        name: &str,
        siblings: &'static str,
    ) -> Option<KnownElement> {
        if let Some(definition) = seen.get(path) {
            return Some(*definition);
        }
        let mut members = siblings.split_whitespace().map(|member| member.split_once(':').unwrap_or((member, "")));
        let (schema_name, group) =
            members.find(|(schema_name, _)| schema_name.trim_end_matches('*') == name && name != "|")?;
        let definition = KnownElement {
            treatment: treatments::treatment_for_path(treatments, path),
            may_repeat: schema_name.ends_with('*'),
            allowed_children: allowed_children_of(group),
        };
        seen.insert(path.to_owned(), definition);
        Some(definition)
    }
}

impl KnownElement {
    fn may_contain_text(&self) -> bool {
        self.allowed_children.is_empty() || self.allowed_children.starts_with('@')
    }

    fn check(&self, element: &IsoElement) -> Result<(), String> {
        if element.has_foreign_namespace {
            return Err("is in a different namespace from its message".to_owned());
        }
        match self.treatment {
            _ if !self.may_contain_text() && element.text.is_empty() => Ok(()),
            _ if !self.may_contain_text() => {
                Err(format!("contains the text {} where child elements are expected", quoted(&element.text)))
            }
            ElementTreatment::Refused(reason) => Err(reason.to_owned()),
            ElementTreatment::IgnoredIfValueIn(values, reason)
                if !values.split_whitespace().any(|it| it == element.text) =>
            {
                Err(format!("{} {reason}", quoted(&element.text)))
            }
            ElementTreatment::Read(_) | ElementTreatment::Ignored(_) | ElementTreatment::IgnoredIfValueIn(..) => Ok(()),
        }
    }
}

fn allowed_children_of(group: &str) -> &'static str {
    let mut groups = ALLOWED_CHILD_ELEMENTS_TABLE.lines().filter_map(|line| line.split_once(" = "));
    groups.find(|(name, _)| *name == group).map_or("", |(_, members)| members)
}
