//! Sets up logging, trace export and panic handling for a process.

mod queue;
mod spans;
mod targets;

use std::io::{IsTerminal, Write as _};
use std::sync::OnceLock;
use std::time::Duration;

use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tracing_subscriber::filter::{LevelFilter, ParseError};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::health::IncidentCounter;
use crate::settings::LogFormat;
use queue::LogQueue;

pub use spans::{SpanMetrics, init_traces, shut_down_traces, span_metrics};
pub use targets::unknown_target_warning;

/// The default log filter. It quietens the network crates, which would flood the log, and suppresses three kinds of
/// Openraft message:
/// * Warnings about dropped proposal responses. Gateways do not wait for responses, because they observe the applied
///   entry.
/// * A warning for every failed message to an unreachable member. The sequencer logs once when a member becomes
///   unreachable and once when it recovers.
/// * A message for each call after Raft has stopped. The caller also gets an error.
const LOG_FILTER_DEFAULT: &str = "info,openraft=warn,openraft::raft::responder=error,openraft::core::heartbeat=off,\
    openraft::replication=error,openraft::engine::handler::replication_handler=error,openraft::raft::raft_inner=off,\
    h2=warn,hyper=warn,tonic=warn,tower=warn,opentelemetry=warn";
/// The environment variable for log filter directives, in the syntax of `tracing_subscriber::EnvFilter`. The directives
/// extend the default filter, or replace it if they set the global level to `error` or `off`.
pub const LOG_FILTER_ENV_VAR: &str = "SERIATIM_LOG";

/// The active log filter directives, and the handle for changing them at run time. `None` until [`init`] has set up
/// logging.
static ACTIVE_LOG_FILTER: Mutex<Option<(String, reload::Handle<EnvFilter, Registry>)>> = Mutex::new(None);

/// The queue of log lines. It buffers 1 MiB (several thousand lines) while standard error is blocked.
static LOG_QUEUE: LogQueue = LogQueue::new(1 << 20);
/// Whether the background thread that writes queued log lines to standard error has started. Unset before [`init`].
static HAS_WRITER_THREAD: OnceLock<bool> = OnceLock::new();
/// The maximum time that [`flush`] waits for queued log lines to be written, in case the log collector has stalled.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Initialises logging to standard error through a background thread. Only the first call in a process has an effect.
/// Call [`flush`] before the process exits.
pub fn init(format: LogFormat) {
    let text = std::env::var(LOG_FILTER_ENV_VAR).unwrap_or_default();
    let filter = build_filter(&text);
    let filter_error = filter.as_ref().err().map(ToString::to_string);
    let filter = filter.unwrap_or_else(|_| EnvFilter::new(LOG_FILTER_DEFAULT));
    let (filter, handle) = reload::Layer::new(filter);
    let (registry, lines) = (
        tracing_subscriber::registry().with(filter),
        tracing_subscriber::fmt::layer().with_writer(log_writer()),
    );
    // Install the subscriber. This fails if the process already has a subscriber, as a test may.
    let init_result = match format {
        LogFormat::Text => registry.with(lines.with_ansi(std::io::stderr().is_terminal())).try_init(),
        LogFormat::Json => registry.with(lines.json().flatten_event(true)).try_init(),
    };
    if init_result.is_ok() {
        let level = if text.is_empty() || filter_error.is_some() { "info" } else { &text };
        *ACTIVE_LOG_FILTER.lock() = Some((level.to_owned(), handle));
    }
    if let Some(error) = filter_error {
        tracing::warn!("{LOG_FILTER_ENV_VAR}={text} is ignored: {error}. For example: info,node::gateway=debug");
    } else if let Some(word) = find_mistyped_level(&text) {
        tracing::warn!(
            "{LOG_FILTER_ENV_VAR}: \"{word}\" is treated as a module name. Levels are error, warn, info, debug and trace"
        );
    }
}

fn log_writer() -> BoxMakeWriter {
    let write_forever = || loop {
        LOG_QUEUE.write_next(&mut std::io::stderr());
    };
    let spawn = || std::thread::Builder::new().name("log-writer".to_owned()).spawn(write_forever).is_ok();
    if *HAS_WRITER_THREAD.get_or_init(spawn) {
        BoxMakeWriter::new(|| &LOG_QUEUE)
    } else {
        BoxMakeWriter::new(std::io::stderr)
    }
}

/// Waits until all log lines are written, but only briefly if standard error is blocked.
pub fn flush() {
    LOG_QUEUE.wait_until_written(FLUSH_TIMEOUT);
}

/// Prints the last message of a process to standard error, after its log. Unlike `eprintln!`, it returns even if the
/// log collector has stalled.
pub fn print_exit_message(message: &str) {
    if HAS_WRITER_THREAD.get() == Some(&true) {
        LOG_QUEUE.push(format!("{message}\n").into_bytes());
        flush();
    } else {
        // Ignore a write error, because there is nowhere else to report it.
        drop(writeln!(std::io::stderr(), "{message}"));
    }
}

pub(crate) fn dropped_log_line_counter() -> &'static IncidentCounter {
    &LOG_QUEUE.dropped_line_counter
}

/// Returns the log filter directives, after replacing them with `new` if given. The change lasts until the process
/// exits.
pub(crate) fn get_or_set_log_level(new: Option<&str>) -> Result<String, Problem> {
    let not_reloadable = || Problem::new(ProblemKind::Unsupported, "the log level of this process cannot be changed");
    let mut active_filter = ACTIVE_LOG_FILTER.lock();
    let (level, handle) = active_filter.as_mut().ok_or_else(not_reloadable)?;
    if let Some(new) = new.map(str::trim) {
        // Require a level in each directive, because the filter would treat a mistyped level as a module name.
        let has_level = |directive: &str| {
            directive.rsplit('=').next().is_some_and(|level| !level.is_empty() && level.parse::<LevelFilter>().is_ok())
        };
        let new = new.split(',').map(str::trim).collect::<Vec<_>>().join(",");
        let advice = "use error, warn, info, debug or trace, or directives such as info,node::gateway=debug";
        let filter = build_filter(&new)
            .ok()
            .filter(|_| new.split(',').all(has_level))
            .ok_or_else(|| Problem::bad_request("level", advice))?;
        // Log the change under the old filter if that allows warnings, and otherwise under the new filter.
        let log = || tracing::warn!(from = %level, to = %new, "an operator is changing the log level");
        let logged = tracing::enabled!(tracing::Level::WARN).then(log);
        handle.reload(filter).map_err(|_dropped| not_reloadable())?;
        logged.unwrap_or_else(log);
        *level = new;
    }
    Ok(level.clone())
}

/// Returns the first directive that is a bare word but not a valid log level.
fn find_mistyped_level(text: &str) -> Option<&str> {
    text.split(',').map(str::trim).find(|word| !word.contains([':', '=']) && word.parse::<LevelFilter>().is_err())
}

/// Combines the default filter with directives, which take precedence.
fn build_filter(text: &str) -> Result<EnvFilter, ParseError> {
    let text = targets::expand_moved_targets(text);
    // Skip empty directives, which would otherwise parse as a level.
    let levels = text.split(',').map(str::trim).filter(|directive| !directive.is_empty());
    let global_level = levels.filter_map(|directive| directive.parse::<LevelFilter>().ok()).next_back();
    if global_level.is_some_and(|level| level < LevelFilter::WARN) {
        return EnvFilter::try_new(text);
    }
    EnvFilter::try_new(format!("{LOG_FILTER_DEFAULT},{text}").trim_end_matches(','))
}

/// The prefix of the panic message that the standard library uses when `println!` or `eprintln!` fails.
const PRINT_FAILURE_PREFIX: &str = "failed printing to std";

/// Installs a panic hook that logs the panic and aborts the process, because a panic is a bug. If the panic comes from
/// a failed print, for example because `head` has closed the pipe, the process exits without aborting.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let text = panic.payload().downcast_ref::<String>();
        match text.filter(|text| text.starts_with(PRINT_FAILURE_PREFIX)) {
            Some(text) if text.contains("Broken pipe") => std::process::exit(0),
            Some(text) => {
                // Printing failed for a reason other than a broken pipe, such as a full disk. Report that on standard
                // error, which may still work.
                print_exit_message(&format!("seriatim: {text}"));
                std::process::exit(1);
            }
            None => {}
        }
        let backtrace = std::backtrace::Backtrace::force_capture();
        if tracing::dispatcher::has_been_set() {
            tracing::error!(%panic, "this is a bug; please report it with these lines\n{backtrace}");
            flush();
        } else {
            drop(writeln!(
                std::io::stderr(),
                "{panic}\nThis is a bug; please report it with these lines\n{backtrace}"
            ));
        }
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn directives_override_the_default_filter() {
        let directives =
            |text| -> Vec<String> { build_filter(text).unwrap().to_string().split(',').map(str::to_owned).collect() };
        let default = directives("");
        assert!(default.contains(&"info".to_owned()) && default.contains(&"h2=warn".to_owned()), "{default:?}");
        let verbose = directives("debug,h2=trace");
        assert!(!verbose.contains(&"info".to_owned()) && !verbose.contains(&"h2=warn".to_owned()), "{verbose:?}");
        for directive in ["debug", "h2=trace", "openraft=warn"] {
            assert!(verbose.contains(&directive.to_owned()), "{verbose:?} is missing {directive}");
        }
        assert_eq!(directives("error"), ["error"], "a quiet global level replaces the default");
        assert_eq!(directives("off"), ["off"]);
        assert!(build_filter("info,foo==x").is_err());
        for (former, current) in [
            ("node::vouching=debug", "node::state_transfer=debug"),
            ("node::vouching::fetch=off", "node::state_transfer::fetch=off"),
            ("node::machine", "node::state_machine=trace"),
            ("error,client::strategy::engine::upkeep=info", "client::funding::strategy::engine::maintenance=info"),
        ] {
            assert!(directives(former).contains(&current.to_owned()), "{former}: {:?}", directives(former));
        }
        assert_eq!(directives("error,node::machinery=debug"), ["node::machinery=debug", "error"]);
    }

    #[test]
    fn an_unknown_target_is_noticed() {
        assert!(unknown_target_warning("info, nodes::gateway=debug").is_some_and(|it| it.contains("`nodes`")));
        for valid in ["debug", "node::gateway=debug", "attester=trace,h2=off", "[span]=debug", LOG_FILTER_DEFAULT] {
            assert_eq!(unknown_target_warning(valid), None, "{valid}");
        }
    }

    #[test]
    fn a_mistyped_level_is_noticed() {
        assert_eq!(find_mistyped_level("h2=trace, dbug"), Some("dbug"));
        for valid in ["", "DEBUG", "info,node::gateway"] {
            assert_eq!(find_mistyped_level(valid), None);
        }
    }
}
