//! Chooses which of the trades on standard input to settle together, using the default search budget.
//! `scripts/measure-netting` runs this example.
//!
//! Reads the maximum number of trades to settle, a line of balances, and one line per trade. A trade line has the
//! weight, followed by each leg's paying account, receiving account and amount. Prints the weight achieved by gross
//! settlement, then the indices of the chosen trades.

use std::error::Error;

use gridlock::{Gridlock, SearchBudget, TradeLeg, WeightedTrade};

fn main() -> Result<(), Box<dyn Error>> {
    let input = std::io::read_to_string(std::io::stdin())?;
    let mut lines = input.lines();
    let trades_max = lines.next().ok_or("the limit is missing")?.parse()?;
    let balances = parse_numbers(lines.next().ok_or("the balances are missing")?)?;
    let gridlock = Gridlock { account_balances: balances, trades: lines.map(parse_trade).collect::<Result<_, _>>()? };
    let resolution = gridlock.resolve(SearchBudget::for_trades(gridlock.trades.len(), trades_max), &|| false);
    let indices: Vec<String> = resolution.selected_trade_indices.iter().map(usize::to_string).collect();
    println!("{}\n{}", resolution.gross_settlement_weight, indices.join(" "));
    Ok(())
}

fn parse_numbers(line: &str) -> Result<Vec<u128>, Box<dyn Error>> {
    Ok(line.split_whitespace().map(str::parse).collect::<Result<_, _>>()?)
}

fn parse_trade(line: &str) -> Result<WeightedTrade, Box<dyn Error>> {
    let numbers = parse_numbers(line)?;
    let (weight, legs) = numbers.split_first().ok_or("a trade has no weight")?;
    let (legs, []) = legs.as_chunks() else { return Err("a leg is not three numbers".into()) };
    let leg = |[from, to, amount]: &[u128; 3]| -> Result<TradeLeg, Box<dyn Error>> {
        Ok(TradeLeg {
            payer_account: usize::try_from(*from)?,
            receiver_account: usize::try_from(*to)?,
            amount: *amount,
        })
    };
    Ok(WeightedTrade { weight: u64::try_from(*weight)?, legs: legs.iter().map(leg).collect::<Result<_, _>>()? })
}
