//! Runs the conformance scenarios in `scenarios/` and the proof test vectors against the SDK of each language.
//! README.md describes the scenario format.

mod scenario;
mod observation;
mod drivers;
mod desk_exceptions;
mod venue;
mod runner;
mod vectors;

use std::sync::Arc;

use anyhow::{Result, ensure};
use futures::{StreamExt, stream};

use drivers::Language::{self, Desk, Python, PythonAsyncio, Rust};

/// The number of scenarios that run concurrently. Many scenarios spend their time waiting for a timeout.
const CONCURRENT_SCENARIOS: usize = 4;

/// Runs the scenarios once per pair of languages. A pair selects the SDKs of a scenario's two client processes, A and
/// B.
async fn run_scenarios(pairs: &[[Language; 2]]) -> Result<()> {
    let filter = std::env::var("SCENARIO").unwrap_or_default();
    let mut scenarios = scenario::load()?;
    if pairs.as_flattened().contains(&Desk) {
        desk_exceptions::apply(&mut scenarios)?;
    }
    scenarios.retain(|scenario| scenario.name.contains(&filter));
    ensure!(!scenarios.is_empty(), "no scenario has {filter:?} in its name");
    let pool = Arc::default();
    let mut runs = Vec::new();
    for &[a, b] in pairs {
        for scenario in scenarios.iter().filter(|scenario| a == b || scenario.uses_driver_b()) {
            let run = Box::pin(runner::run(scenario, [a, b], Arc::clone(&pool)));
            runs.push(async move {
                run.await.map_err(|fault| format!("{} (A: {a:?}, B: {b:?})\n  {fault:#}", scenario.name))
            });
        }
    }
    let count = runs.len();
    let results: Vec<_> = stream::iter(runs).buffer_unordered(CONCURRENT_SCENARIOS).collect().await;
    let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    ensure!(failures.is_empty(), "{} of {count} runs failed:\n{}", failures.len(), failures.join("\n"));
    println!("{count} runs passed");
    pool.finish().await
}

#[tokio::test]
async fn rust_passes_the_scenarios() -> Result<()> {
    run_scenarios(&[[Rust, Rust]]).await
}

#[tokio::test]
#[ignore = "needs python-sdk"]
async fn blocking_python_sdk_passes_the_scenarios() -> Result<()> {
    run_scenarios(&[[Python, Python]]).await
}

#[tokio::test]
#[ignore = "needs python-sdk"]
async fn asyncio_python_sdk_passes_the_scenarios() -> Result<()> {
    run_scenarios(&[[PythonAsyncio, PythonAsyncio]]).await
}

#[tokio::test]
#[ignore = "needs python-sdk"]
async fn python_sdk_passes_the_scenarios_in_every_mixed_pair() -> Result<()> {
    let pairs = [[Rust, Python], [Rust, PythonAsyncio], [Python, PythonAsyncio]];
    run_scenarios(pairs.map(|[a, b]| [[a, b], [b, a]]).as_flattened()).await
}

#[tokio::test]
#[ignore = "long; needs node, npm, npx"]
async fn a_generated_typescript_client_passes_the_scenarios_through_a_desk() -> Result<()> {
    run_scenarios(&[[Desk, Desk], [Rust, Desk]]).await
}

#[test]
fn every_exception_for_the_desk_names_a_scenario_or_step() -> Result<()> {
    desk_exceptions::apply(&mut scenario::load()?)
}

#[tokio::test]
async fn the_runner_fails_a_scenario_whose_expectation_is_false() -> Result<()> {
    for (step, reason) in [
        (r#"alice balances -> value="999.00 USD""#, "but got"),
        (r#"alice pay P to=bob amount="1 USD" -> error=rejected"#, "but got"),
        (r#"alice pay P to=bob amount="1001 USD""#, "unexpected error"),
        (r#"2x alice pay P{n} to=bob amount="600 USD" -> state=settled"#, "unexpected error"),
        (r#"alice pay P to=bob amuont="1 USD""#, "unknown argument"),
        ("start alice balances", "never awaited"),
        ("node lose_response", "never happened"),
    ] {
        let scenarios = scenario::parse("inline", &format!("== false\n{step}"))?;
        let result = Box::pin(runner::run(&scenarios[0], [Rust, Rust], Arc::default())).await;
        ensure!(format!("{result:?}").contains(reason), "{step}: {result:?}");
    }
    Ok(())
}
