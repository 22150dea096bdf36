//! `seriatim admin log-level`: shows or changes the log level of running processes.

use std::time::Duration;

use futures::future::join_all;
use hyper::{Method, Request};
use proto::{Problem, ProblemKind};
use serde_json::{Value, json};
use tls::timeout_excluding_lookup;

use super::status::request_node_status;
use crate::cli::endpoints::Endpoints;
use crate::cli::http::{ServerTrust, send};
use crate::cli::text::{CommandOutput, format_columns};

/// A process that does not respond within this time is listed as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Show or change the log level of running processes. A change lasts until the process restarts
///
/// Unreachable processes are listed. The command fails if no process responds.
#[derive(Debug, clap::Args)]
pub(super) struct LogLevelArguments {
    /// A level such as debug, or directives such as info,node::gateway=debug
    level: Option<String>,
    /// HTTP address of a node, validator or prover; repeat for several. By default, all nodes
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = crate::cli::parsers::parse_address)]
    http: Vec<String>,
}

pub(super) async fn run(endpoints: &Endpoints, arguments: LogLevelArguments) -> Result<CommandOutput, Problem> {
    let mut processes: Vec<_> = arguments.http.into_iter().map(|address| (address.clone(), address)).collect();
    if processes.is_empty() {
        let members = endpoints.request(request_node_status).await?.members;
        processes.extend(members.into_iter().map(|member| (format!("node {}", member.node), member.http_address)));
    }
    let identity =
        endpoints.tls.identity().map_err(|fault| Problem::new(ProblemKind::CertificateRefused, fault.to_string()))?;
    let trust = identity.as_ref().map_or(ServerTrust::Plaintext, ServerTrust::AnyClusterServer);
    let levels =
        join_all(processes.iter().map(|(_, address)| request_log_level(trust, address, arguments.level.as_deref())))
            .await;
    if let Some(Err(problem)) = levels.first().filter(|_| levels.iter().all(Result::is_err)) {
        return Err(problem.clone());
    }
    if let Some(warning) = arguments.level.as_deref().and_then(service::telemetry::unknown_target_warning) {
        eprintln!("warning: {}", client::visible_text(&warning));
    }
    let describe = |((process, _), level): ((String, String), Result<String, Problem>)| match level {
        Ok(level) => (json!({ "process": process, "level": level }), vec![process, level]),
        Err(problem) => (
            json!({ "process": process, "problem": json::problem(&problem) }),
            vec![process, problem.to_string()],
        ),
    };
    let (json, rows): (Vec<_>, Vec<_>) = processes.into_iter().zip(levels).map(describe).unzip();
    Ok(CommandOutput { text: format_columns(&rows), json: json.into() })
}

async fn request_log_level(trust: ServerTrust<'_>, address: &str, level: Option<&str>) -> Result<String, Problem> {
    let exchange = async {
        anyhow::ensure!(!address.is_empty(), "the node's HTTP address is unknown: specify it with --http");
        let request = Request::builder().method(level.map_or(Method::GET, |_| Method::PUT)).uri("/log-level");
        let request = request.body(level.unwrap_or_default().to_owned().into())?;
        let host = address.split_once("://").map_or(address, |(_, host)| host);
        let (_, body) = timeout_excluding_lookup(host, RESPONSE_TIMEOUT, send(trust, host, request)).await??;
        Ok(serde_json::from_slice::<Value>(&body)?)
    };
    let body = exchange.await.map_err(|fault| Problem::new(ProblemKind::Unreachable, format!("{fault:#}")))?;
    body["level"].as_str().map(str::to_owned).ok_or_else(|| {
        let kind = body["code"].as_u64().and_then(|code| ProblemKind::from_code(code.try_into().ok()?));
        Problem::new(kind.unwrap_or(ProblemKind::DoubtfulAnswer), body["detail"].as_str().unwrap_or_default())
    })
}
