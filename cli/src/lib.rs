//! The `seriatim` binary's server roles and command-line tools. The crate is also a library, because the test harness
//! shares its options and output formats.

pub mod harness;
pub mod cli;
mod environment;
mod arguments;
pub mod version;

use std::process::ExitCode;

use futures::future::LocalBoxFuture;

pub use arguments::parse_arguments;

/// Runs the `seriatim` binary. The entry point is defined in the library so that the binary crate does not compile the
/// asynchronous code a second time.
pub fn main() -> ExitCode {
    environment::reexec_with_normalised_environment();
    let cli = arguments::parse_seriatim_arguments();
    cli.set_cpu_priority();
    let mut runtime = cli.runtime_builder();
    run(&mut runtime, Box::pin(cli.run()))
}

/// Runs a command on a new runtime. Prints the error to standard error if the command fails.
pub fn run(runtime: &mut tokio::runtime::Builder, command: LocalBoxFuture<'_, anyhow::Result<ExitCode>>) -> ExitCode {
    service::telemetry::abort_on_panic();
    let runtime = match runtime.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("seriatim: cannot start the runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(async {
        let result = command.await;
        // Shut down tracing on a blocking thread, because the shutdown waits for tasks on this runtime. The join error
        // can be ignored, because a panic aborts the process.
        drop(tokio::task::spawn_blocking(service::telemetry::shut_down_traces).await);
        result
    });
    let code = match result {
        Ok(code) => {
            service::telemetry::flush();
            code
        }
        Err(error) => {
            service::telemetry::print_exit_message(&format!("seriatim: {}", cli::explain::format_failure(&error)));
            ExitCode::FAILURE
        }
    };
    if !pkcs11::close_sessions() {
        // Skip the PKCS#11 module's exit handlers, which would wait for the unresponsive HSM.
        signal_hook::low_level::exit((0..=u8::MAX).find(|number| ExitCode::from(*number) == code).map_or(1, i32::from));
    }
    code
}
