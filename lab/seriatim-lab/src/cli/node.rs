//! `seriatim node --cost-model`: a node whose latencies follow a cost model.

use std::process::ExitCode;
use std::sync::Arc;

use ::node::gateway::SubmissionDelayModel;
use anyhow::Context as _;
use client::strategy::CostModel;
use seriatim::cli::node::NodeArgs;

use crate::costs::CostModelDelays;

pub(super) async fn run(arguments: NodeArgs) -> anyhow::Result<ExitCode> {
    let Some(config) = arguments.config()? else { return Ok(ExitCode::SUCCESS) };
    let model =
        config.benchmark_cost_model.as_deref().map(str::parse::<CostModel>).transpose().context("--cost-model")?;
    let delays = model.map(|model| -> Arc<dyn SubmissionDelayModel> { Arc::new(CostModelDelays::new(model)) });
    arguments.serve(config, delays).await
}
