//! Checks that a desk's balances, plus its changes after their cursor, equal its later balances.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use client::settle::Cursor;
use desk_engine::{ChangesRequest, Engine, Visibility};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{CALL_TIMEOUT, Session, THINK_TIME};
use crate::check::Property;

type TotalsByParty = BTreeMap<String, i128>;

impl Session {
    pub(super) async fn reconcile_desk(&self, desk: &Engine) -> Result<()> {
        timeout(CALL_TIMEOUT * 6, Box::pin(self.compare_desk_balances(desk))).await?
    }

    async fn compare_desk_balances(&self, desk: &Engine) -> Result<()> {
        desk.wait_until_started().await;
        let (mut totals, mut after) = read_balances(desk).await?;
        sleep(self.firm.rng.duration_between(&THINK_TIME) * 4).await;
        let (closing_totals, end) = read_balances(desk).await?;
        loop {
            let limit = usize::try_from(self.firm.rng.between(1..=10))?;
            let (until, wait) = (Some(end.clone()), Duration::ZERO);
            let request = ChangesRequest { party: None, after: Some(after), until, limit, wait };
            let page = serde_json::to_value(desk.change_reader().read_page(&Visibility::ALL, request).await?)?;
            for change in elements(&page["changes"]) {
                elements(&change["changes"]).try_for_each(|amount| add(&mut totals, &change["party"], amount))?;
            }
            after = parse_cursor(&page)?;
            if page["is_end"] == true {
                break;
            }
        }
        self.firm.mirror.lock().check(Property::Balances, totals == closing_totals, || {
            format!("the desk's changes add up to {totals:?}, but its balance is {closing_totals:?}")
        });
        Ok(())
    }
}

async fn read_balances(desk: &Engine) -> Result<(TotalsByParty, Cursor)> {
    let sheet = serde_json::to_value(desk.change_reader().balances(&Visibility::ALL, None, None).await?)?;
    let mut totals = TotalsByParty::new();
    elements(&sheet["balances"]).try_for_each(|balance| add(&mut totals, &balance["party"], &balance["total"]))?;
    Ok((totals, parse_cursor(&sheet)?))
}

fn add(totals: &mut TotalsByParty, party: &Value, amount: &Value) -> Result<()> {
    *totals.entry(party.to_string()).or_default() +=
        amount["minor_units"].as_str().context("no amount")?.parse::<i128>()?;
    Ok(())
}

fn parse_cursor(response: &Value) -> Result<Cursor> {
    Ok(response["cursor"].as_str().context("no cursor")?.parse()?)
}

fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
