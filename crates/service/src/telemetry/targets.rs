//! Keeps the log filters of earlier releases working. A log target is a module path, and some modules have moved.

/// The former and current paths of modules that log. Add an entry when you move such a module.
const FORMER_AND_CURRENT_MODULE_PATHS: &[(&str, &str)] = &[
    ("attester", "prover::attester"),
    ("attester::judge", "prover::attester::batch_checker"),
    ("backup::known", "backup::loss_detection"),
    ("client::audit", "client::verification::audit"),
    ("client::client", "client::connection::client"),
    ("client::endpoint_table", "client::connection::endpoint_table"),
    ("client::endpoint_table::silence", "client::connection::endpoint_table::failure_detector"),
    ("client::grpc", "client::connection::grpc"),
    ("client::party_file", "client::connection::party_file"),
    ("client::policy", "client::connection::policy"),
    ("client::strategy", "client::funding::strategy"),
    ("client::strategy::engine::upkeep", "client::funding::strategy::engine::maintenance"),
    ("client::submitter", "client::connection::submitter"),
    ("client::wallet", "client::funding::wallet"),
    ("desk::follower", "desk_engine::history::follower"),
    ("desk::names", "desk_engine::history::names"),
    ("desk::recovery", "desk_engine::settle::recovery"),
    ("desk_engine::base::disk::key_folder", "desk_engine::base::disk::key_directory"),
    ("desk_engine::disk", "desk_engine::base::disk"),
    ("desk_engine::disk::key_folder", "desk_engine::base::disk::key_directory"),
    ("desk_engine::error", "desk_engine::base::error"),
    ("desk_engine::follower", "desk_engine::history::follower"),
    ("desk_engine::instructions::day", "desk_engine::instructions::service"),
    ("desk_engine::journal", "desk_engine::history::journal"),
    ("desk_engine::kept", "desk_engine::instructions"),
    ("desk_engine::names", "desk_engine::history::names"),
    ("desk_engine::proofs", "desk_engine::history::proofs"),
    ("desk_engine::recovery", "desk_engine::settle::recovery"),
    ("desk_engine::statements", "desk_engine::history::statements"),
    ("node::api::greeting", "node::api::handshake"),
    ("node::api::hold", "node::api::restore_hold"),
    ("node::connections", "service::connections"),
    ("node::machine", "node::state_machine"),
    ("node::paths", "node::connectivity"),
    ("node::preferred_leader", "node::leadership::preference"),
    ("node::roles::secured", "service::certificates"),
    ("node::telemetry", "service::telemetry"),
    ("node::vouching", "node::state_transfer"),
    ("prover::attester::judge", "prover::attester::batch_checker"),
    ("seriatim::backups", "backup"),
];

/// The crates that log, including dependencies.
const CRATES: &str = "backup bench client desk desk_engine launcher node prover sequencer seriatim service tls validator \
    axum h2 hyper hyper_util object_store openraft opentelemetry opentelemetry_otlp opentelemetry_sdk reqwest rustls \
    tonic tower tower_http";

/// Returns a warning if a directive's target is in no crate that logs. A filter accepts such a directive, and ignores
/// it.
#[must_use]
pub fn unknown_target_warning(directives: &str) -> Option<String> {
    let is_known = |name: &str| {
        let former = FORMER_AND_CURRENT_MODULE_PATHS.iter().map(|(former, _)| *former);
        CRATES.split(' ').chain(former).any(|known| known.starts_with(name))
    };
    let targets = directives.split(',').filter_map(|directive| Some(directive.split_once('=')?.0.trim()));
    let unknown = targets.filter_map(|target| target.split([':', '[']).next()).find(|name| !is_known(name))?;
    Some(format!(
        "no log target starts with `{unknown}`, so that directive has no effect. Targets are in: {CRATES}"
    ))
}

/// Expands log filter directives: after each directive that targets a module's former path, adds a copy that targets
/// its current path.
pub(super) fn expand_moved_targets(directives: &str) -> String {
    let expanded_directives =
        directives.split(',').flat_map(|directive| [Some(directive.to_owned()), retarget_directive(directive.trim())]);
    expanded_directives.flatten().collect::<Vec<_>>().join(",")
}

fn retarget_directive(directive: &str) -> Option<String> {
    let matches = FORMER_AND_CURRENT_MODULE_PATHS
        .iter()
        .filter_map(|(former, current)| Some((current, directive.strip_prefix(former)?)));
    let (current, rest) = matches
        .filter(|(_, rest)| rest.is_empty() || rest.starts_with([':', '=', '[']))
        .min_by_key(|(_, rest)| rest.len())?;
    Some(format!("{current}{rest}"))
}
