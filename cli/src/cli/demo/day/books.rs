//! Computes the expected balances from the day's plan and the settled trades, and reconciles them with the ledger.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::desk_client::DeskClient;
use super::plan::{DayPlan, FIRMS, Holding, amount};

/// Reconciles every firm's balances and statement. Returns the total number of movements, and the discrepancies.
pub(super) async fn check(desk: &DeskClient, plan: &DayPlan) -> anyhow::Result<(usize, Vec<String>)> {
    let (kept, mut problems) = (all_instructions(desk).await?, Vec::new());
    let mut changes: Vec<(Holding, i128)> = plan.funds(false).chain(plan.funds(true)).collect();
    for trade in &plan.trades {
        let references = trade.references();
        match references.each_ref().map(|reference| kept.get(reference).map(|it| &it["settlement"]["position"])) {
            [Some(Value::Null), Some(Value::Null)] => {}
            [Some(buyers), Some(sellers)] if buyers == sellers && trade.may_settle() => changes.extend(trade.changes()),
            found => problems.push(format!("{references:?} are missing or settled incorrectly: {found:?}")),
        }
    }
    let mut movements = 0;
    for (firm, name) in FIRMS.into_iter().enumerate() {
        let own: Vec<_> = changes.iter().filter(|((holder, _), _)| *holder == firm).collect();
        let mut balances = BTreeMap::<usize, i128>::new();
        own.iter().for_each(|((_, asset), change)| *balances.entry(*asset).or_default() += change);
        let wanted = amounts(balances.into_iter().map(|(asset, quantity)| amount(asset, quantity)));
        let held = amounts(items(&desk.get(&format!("parties/{name}/balances")).await?).map(|it| text(&it["free"])));
        if held != wanted {
            problems.push(format!("{name} holds {held:?} instead of {wanted:?}"));
        }
        let statement = desk.get(&format!("parties/{name}/statement")).await?;
        let listed = items(&statement["movements"]).count();
        let closing = amounts(items(&statement["balances"]).map(|it| text(&it["closing"]["total"])));
        if listed != own.len() || closing != wanted || !adds_up(&statement) {
            problems.push(format!(
                "the statement of {name} does not reconcile: it lists {listed} of {} movements, with closing \
                 balances {closing:?}",
                own.len()
            ));
        }
        movements += listed;
    }
    Ok((movements, problems))
}

/// Fetches all of the desk's queued instructions, keyed by reference.
async fn all_instructions(desk: &DeskClient) -> anyhow::Result<BTreeMap<String, Value>> {
    let (mut kept, mut before) = (BTreeMap::new(), u64::MAX);
    loop {
        let page = desk.get(&format!("instructions?limit=1000&before={before}")).await?;
        kept.extend(items(&page["instructions"]).map(|it| (text(&it["reference"]), it.clone())));
        let Some(next) = page["next"].as_u64() else { return Ok(kept) };
        before = next;
    }
}

fn adds_up(statement: &Value) -> bool {
    let units = |amount: &Value| text(&amount["minor_units"]).parse::<i128>().ok();
    items(&statement["balances"]).all(|balance| {
        let movements = items(&statement["movements"]).filter(|movement| movement["asset"] == balance["asset"]);
        let sum: Option<i128> = movements.map(|it| units(&it["change"])).chain([units(&balance["opening"])]).sum();
        sum.is_some() && sum == units(&balance["closing"])
    })
}

/// Collects the formatted amounts that are not zero.
fn amounts(texts: impl Iterator<Item = String>) -> BTreeSet<String> {
    texts.filter(|amount| !amount.starts_with("0 ") && !amount.starts_with("0.00 ")).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
