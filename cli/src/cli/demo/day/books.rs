//! Computes the expected balances from the day's plan and the settled trades, and reconciles them with the ledger.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::desk_client::DeskClient;
use super::plan::{DayPlan, FIRMS, FirmAndAssetIndexes, format_amount};

/// Reconciles every firm's balances and account statement. Returns the total number of statement entries, and the
/// discrepancies.
pub(super) async fn reconcile(desk: &DeskClient, plan: &DayPlan) -> anyhow::Result<(usize, Vec<String>)> {
    let (instructions, mut problems) = (all_instructions(desk).await?, Vec::new());
    let mut changes: Vec<(FirmAndAssetIndexes, i128)> =
        plan.funding_amounts(false).chain(plan.funding_amounts(true)).collect();
    for trade in &plan.trades {
        let references = trade.buyer_and_seller_references();
        match references.each_ref().map(|reference| instructions.get(reference).map(|it| &it["settlement"]["position"]))
        {
            [Some(Value::Null), Some(Value::Null)] => {}
            [Some(buyers), Some(sellers)] if buyers == sellers && trade.may_settle() => {
                changes.extend(trade.balance_changes())
            }
            found => problems.push(format!("{references:?} are missing or settled incorrectly: {found:?}")),
        }
    }
    let mut movements = 0;
    for (firm, name) in FIRMS.into_iter().enumerate() {
        let firm_changes: Vec<_> = changes.iter().filter(|((holder, _), _)| *holder == firm).collect();
        let mut balances = BTreeMap::<usize, i128>::new();
        firm_changes.iter().for_each(|((_, asset), change)| *balances.entry(*asset).or_default() += change);
        let expected = non_zero_amounts(balances.into_iter().map(|(asset, quantity)| format_amount(asset, quantity)));
        let actual_balances = non_zero_amounts(
            array_items(&desk.get(&format!("parties/{name}/balances")).await?).map(|it| string_or_empty(&it["free"])),
        );
        if actual_balances != expected {
            problems.push(format!("{name} holds {actual_balances:?} instead of {expected:?}"));
        }
        let statement = desk.get(&format!("parties/{name}/statement")).await?;
        let movement_count = array_items(&statement["movements"]).count();
        let closing_balances =
            non_zero_amounts(array_items(&statement["balances"]).map(|it| string_or_empty(&it["closing"]["total"])));
        if movement_count != firm_changes.len() || closing_balances != expected || !movements_match_balances(&statement)
        {
            problems.push(format!(
                "the statement of {name} does not reconcile: it lists {movement_count} of {} movements, with closing \
                 balances {closing_balances:?}",
                firm_changes.len()
            ));
        }
        movements += movement_count;
    }
    Ok((movements, problems))
}

/// Fetches all of the desk's queued instructions, keyed by reference.
async fn all_instructions(desk: &DeskClient) -> anyhow::Result<BTreeMap<String, Value>> {
    let (mut instructions, mut before) = (BTreeMap::new(), u64::MAX);
    loop {
        let page = desk.get(&format!("instructions?limit=1000&before={before}")).await?;
        instructions
            .extend(array_items(&page["instructions"]).map(|it| (string_or_empty(&it["reference"]), it.clone())));
        let Some(next) = page["next"].as_u64() else { return Ok(instructions) };
        before = next;
    }
}

fn movements_match_balances(statement: &Value) -> bool {
    let units = |amount: &Value| string_or_empty(&amount["minor_units"]).parse::<i128>().ok();
    array_items(&statement["balances"]).all(|balance| {
        let movements = array_items(&statement["movements"]).filter(|movement| movement["asset"] == balance["asset"]);
        let sum: Option<i128> = movements.map(|it| units(&it["change"])).chain([units(&balance["opening"])]).sum();
        sum.is_some() && sum == units(&balance["closing"])
    })
}

/// Collects the formatted amounts that are not zero.
fn non_zero_amounts(texts: impl Iterator<Item = String>) -> BTreeSet<String> {
    texts.filter(|amount| !amount.starts_with("0 ") && !amount.starts_with("0.00 ")).collect()
}

fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
