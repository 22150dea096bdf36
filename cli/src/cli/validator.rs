//! `seriatim validator`: runs a validator process.

use std::process::ExitCode;

use ::node::config::{ValidatorConfig, ValidatorSettings};
use ::node::roles::RunningValidator;
use clap::Args;

use super::role::{self, RoleArgs};

/// Run a validator, which performs stateless transaction validation for the nodes.
#[derive(Debug, Args)]
#[command(after_help = "\
Every option can also be set by the environment variable named above, or in a TOML file under the
option's name.

The ledger accepts a validator's certificates once its key is registered. The validator's log and
--ready-json show the key:
    seriatim validator --cluster venue --nodes a:7400,b:7400,c:7400 --key-file validator.key
    seriatim admin add-validator KEY

You can restart a validator at any time. While no validator is running, the nodes validate
transactions themselves.")]
pub(super) struct ValidatorArgs {
    #[command(flatten)]
    role: RoleArgs<ValidatorSettings>,
}

impl ValidatorArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        let Some(config) = self.role.config::<ValidatorConfig>()? else { return Ok(ExitCode::SUCCESS) };
        role::init_telemetry("validator", config.log_format);
        let stop_signal = super::signals::wait_for_stop_request(self.role.attached);
        let validator = RunningValidator::start(config).await?;
        role::print_ready(validator.ready_info(), self.role.ready_json)?;
        stop_signal.await;
        validator.stop().await;
        tracing::info!("stopped");
        Ok(ExitCode::SUCCESS)
    }
}
