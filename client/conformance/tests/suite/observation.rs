//! Converts SDK responses to the short notation used in scenario files, and extracts values from them by path.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use conformance::Response;
use serde_json::{Map, Value, json};

use crate::venue::{PARTIES, key};

/// Replaces the party and asset ids in responses with the names that scenario files use.
pub(crate) struct ScenarioNotation {
    names_by_party_id: BTreeMap<String, &'static str>,
}

impl ScenarioNotation {
    pub(crate) fn new() -> Result<Self> {
        let names = PARTIES.into_iter().map(|name| Ok((key(name)?.party().to_string(), name)));
        Ok(Self { names_by_party_id: names.collect::<Result<_>>()? })
    }

    pub(crate) fn convert_response(&self, response: Response) -> Result<Value> {
        self.rewrite(response.unwrap_or_else(|failure| {
            json!({
                "error": failure.kind,
                "code": failure.code,
                "message": failure.message,
                "reference": failure.reference,
                "original": failure.original,
            })
        }))
    }

    fn rewrite(&self, value: Value) -> Result<Value> {
        Ok(match value {
            Value::String(text) => self.name_for_id(&text).unwrap_or(text).into(),
            Value::Array(items) => {
                let mut items = items.into_iter().map(|item| self.rewrite(item)).collect::<Result<Vec<_>>>()?;
                // Sort transfers, references and balances by their string form, because the SDK does not specify their
                // order.
                items.sort_by(|one, other| short_form(one).cmp(&short_form(other)));
                items.into()
            }
            Value::Object(fields) => {
                let fields = fields.into_iter().map(|(name, value)| Ok((name, self.rewrite(value)?)));
                abbreviate(fields.collect::<Result<_>>()?)?
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => value,
        })
    }

    fn name_for_id(&self, id: &str) -> Option<String> {
        let Some((symbol, issuer)) = id.split_once('@') else {
            return self.names_by_party_id.get(id).map(ToString::to_string);
        };
        Some(format!("{symbol}@{}", self.names_by_party_id.get(issuer)?).replace("@bank", ""))
    }
}

fn abbreviate(fields: Map<String, Value>) -> Result<Value> {
    let field = |name: &str| value_to_string(&fields[name]);
    let mut names: Vec<&str> = fields.keys().map(String::as_str).collect();
    names.sort_unstable();
    Ok(match names[..] {
        ["asset", "decimal", "minor_units"] if fields["decimal"].is_null() => {
            format!("{} minor {}", field("minor_units"), field("asset")).into()
        }
        ["asset", "decimal", "minor_units"] => {
            let digits = |name| field(name).replace('.', "").trim_start_matches(['-', '0']).to_owned();
            ensure!(digits("decimal") == digits("minor_units"), "an amount contradicts itself: {fields:?}");
            format!("{} {}", field("decimal"), field("asset")).into()
        }
        ["available", "cursor", "locked", "total"] => {
            let is_free = field("locked").trim_start_matches(['0', '.']).starts_with(' ');
            let short = if is_free {
                field("available")
            } else {
                format!("{} + {} locked", field("available"), field("locked"))
            };
            json!({ "short": short, "cursor": fields["cursor"], "total": fields["total"] })
        }
        ["amount", "payer", "receiver"] => {
            format!("{}>{} {}", field("payer"), field("receiver"), field("amount")).into()
        }
        ["party", "reference"] => format!("{}:{}", field("party"), field("reference")).into(),
        ["changes", "cursor", "party", "settlement"] => {
            let mut event = fields["settlement"].clone();
            for name in ["changes", "cursor", "party"] {
                event[name] = fields[name].clone();
            }
            event
        }
        _ => fields.into(),
    })
}

/// The values at a path such as `0.transfers` or `error.tally`, separated by commas.
pub(crate) fn select(value: &Value, path: &str) -> String {
    let mut values = flatten(value);
    for segment in path.split('.') {
        values = match (segment, segment.parse::<usize>()) {
            (_, Ok(index)) => values.get(index).cloned().into_iter().collect(),
            ("value", _) => values,
            ("count", _) => vec![values.len().into()],
            ("distinct", _) => vec![count_occurrences(&values).len().into()],
            ("tally", _) => {
                count_occurrences(&values).iter().map(|(text, count)| format!("{count} {text}").into()).collect()
            }
            (name, _) => values.iter().filter_map(|value| value.get(name)).flat_map(flatten).collect(),
        };
    }
    values.iter().map(value_to_string).collect::<Vec<_>>().join(", ")
}

fn flatten(value: &Value) -> Vec<Value> {
    value.as_array().map_or_else(|| vec![value.clone()], |items| items.iter().flat_map(flatten).collect())
}

fn count_occurrences(values: &[Value]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for value in values {
        *counts.entry(value_to_string(value)).or_default() += 1;
    }
    counts
}

fn value_to_string(value: &Value) -> String {
    short_form(value).map_or_else(|| value.to_string(), str::to_owned)
}

fn short_form(value: &Value) -> Option<&str> {
    value.get("short").unwrap_or(value).as_str()
}
