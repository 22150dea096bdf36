//! Handles the signals that stop a command.

use std::process::ExitCode;

use tokio::signal::unix::{SignalKind, signal};

/// The exit code after SIGINT, as in shells.
pub(crate) const EXIT_INTERRUPTED: u8 = 130;

/// Installs handlers that exit on SIGINT and SIGTERM if this process has PID 1, as in a container. Linux ignores
/// unhandled signals for PID 1.
pub fn exit_on_signals() {
    if std::process::id() != 1 {
        return;
    }
    for (kind, code) in [(SignalKind::interrupt(), i32::from(EXIT_INTERRUPTED)), (SignalKind::terminate(), 143)] {
        drop(tokio::spawn(async move {
            if let Ok(mut signals) = signal(kind) {
                signals.recv().await;
                std::process::exit(code);
            }
        }));
    }
}

/// Runs a command until it finishes or is cancelled by SIGTERM or SIGINT. Cancellation removes any local cluster that
/// the command started.
pub async fn run_until_signal(command: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    tokio::select! {
        result = command => result,
        () = wait_for_stop_request(false) => Ok(report_interrupted()),
    }
}

pub(crate) fn report_interrupted() -> ExitCode {
    eprintln!("Interrupted");
    ExitCode::from(EXIT_INTERRUPTED)
}

/// Waits for SIGTERM or SIGINT or, if `attached` is set, for standard input to close. The signal handlers are installed
/// immediately rather than on the first poll, so they are in place before any other `select!` branch runs.
pub(crate) fn wait_for_stop_request(attached: bool) -> impl Future<Output = ()> {
    let input_closed = async move {
        if !attached {
            std::future::pending::<()>().await;
        }
        let (closed_sender, closed_receiver) = tokio::sync::oneshot::channel();
        // Read standard input on a detached thread, so that the blocking read cannot delay the process's exit.
        std::thread::spawn(move || {
            // Discard the input, and treat a read error as end of file.
            drop(std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink()));
            closed_sender.send(()).unwrap_or_default();
        });
        drop(closed_receiver.await);
    };
    let [terminated, interrupted] =
        [SignalKind::terminate(), SignalKind::interrupt()].map(signal).map(|signals| async {
            match signals {
                Ok(mut signals) => drop(signals.recv().await),
                Err(error) => {
                    tracing::warn!(%error, "cannot install a signal handler");
                    std::future::pending().await
                }
            }
        });
    async {
        tokio::select! {
            () = terminated => {}
            () = interrupted => {}
            () = input_closed => {}
        }
    }
}
