//! The server-rendered web UI. It offers only the operations of the `http` API, and uses the same tokens and access
//! log.
//!
//! Each screen is a function that renders the desk's state as HTML. For automatic updates, the browser requests the
//! same URL as an event stream and receives the HTML again whenever it changes. A small script then replaces the
//! elements marked `data-live`.
//!
//! Invariants:
//! 1. User input is rendered as text: all markup is built with `maud`, which escapes it.
//! 2. No screen's cost grows with the journal or the ledger.
//! 3. A party-scoped token sees no more than the API shows it.
//! 4. `GET` changes nothing, and any other request must come from the web UI's own origin.
//! 5. A form takes effect only when confirmed on a screen that describes what will happen.

mod request;
mod session;
mod layout;
mod components;
mod today;
mod blotter;
mod export;
mod statement;
mod positions;
mod form;
mod review;
mod instruct;
mod queue_form;
mod queued;
mod queued_change;
mod queued_list;
mod settings;
mod signing;
mod settlement;
mod timeline;
mod proof;
mod columns;
mod files;
mod file_results;
mod file_approval;
mod failures;
mod parties;
mod access;
mod cluster;
mod ledger;
mod contention;
mod batch;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use proto::Problem;
use rest::{AcceptedRequestBody, DeclaredRoutes, HttpFailure, PathParameter, refuse_undeclared_inputs};

use crate::desk::Desk;
use crate::http::guard::authenticate_and_log;

pub(crate) use components::safe_file_stem;

/// The Content Security Policy, which forbids inline code, external resources and framing.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

pub(crate) fn router(desk: &Arc<Desk>) -> Router<Arc<Desk>> {
    let screens = Router::new()
        .route("/", get(today::show))
        .route("/instructions", get(queued_list::show).post(queue_form::submit))
        .route("/instructions/new", get(queue_form::show))
        .route("/instructions/review", post(queue_form::review))
        .route("/instruction", get(queued::show).post(queued_change::submit))
        .route("/instruction/amend", get(queued_change::show_amendment))
        .route("/instruction/review", post(queued_change::review))
        .route("/settings", get(settings::show).post(settings::submit))
        .route("/settings/review", post(settings::review))
        .route("/blotter", get(blotter::show))
        .route("/new", get(instruct::show).post(instruct::submit))
        .route("/new/review", post(instruct::review))
        .route("/submit", post(signing::submit))
        .route("/settlements/{position}", get(settlement::show).post(settlement::respond_to_proposal))
        .route("/settlements/{position}/review", post(settlement::review))
        .route("/settlements/{position}/proof", get(proof::download))
        .route("/files", get(files::show_file_list).post(files::receive_upload))
        .route("/files/{id}", get(files::show).post(files::handle_action))
        .route("/files/{id}/answer", get(files::download_response_file))
        .route("/files/{id}/approve", get(file_approval::show).post(file_approval::approve))
        .route("/failures", get(failures::show))
        .route("/failures/{id}/dismiss", post(failures::dismiss))
        .route("/parties", get(parties::show).post(parties::add_party))
        .route("/parties/review", post(parties::review_party))
        .route("/tokens", post(access::add_token))
        .route("/tokens/review", post(access::review_token))
        .route("/passes", get(access::show_credential_form).post(access::add_read_credential))
        .route("/assets", post(parties::add_asset))
        .route("/assets/review", post(parties::review_asset))
        .route("/example", post(parties::add_example_data))
        .route("/blotter/export", get(export::download))
        .route("/statements", get(statement::show))
        .route("/statements/download", get(statement::download))
        .route("/ledger", get(ledger::show))
        .route("/batches", get(batch::redirect_to_batch))
        .route("/batches/{number}", get(batch::show));
    let sessions = Router::new()
        .route("/sign-in", get(session::redirect_to_home).post(session::sign_in))
        .route("/sign-out", post(session::sign_out));
    refuse_undeclared_inputs(screens, declared_routes)
        .route_layer(from_fn_with_state(Arc::clone(desk), authenticate_and_log))
        .merge(refuse_undeclared_inputs(sessions, declared_routes))
        .route("/page/{file}", get(serve_static_file))
        .route_layer(from_fn_with_state(Arc::clone(desk), browser_middleware))
}

/// Declares the query parameters and form fields that each route accepts. All others are refused.
fn declared_routes() -> DeclaredRoutes {
    use AcceptedRequestBody::{CheckedByHandler, Form, None};
    const INSTRUCTION_FIELDS: &[&str] = &[
        "action",
        "party",
        "counterparty",
        "deliver",
        "deliver_asset",
        "receive",
        "receive_asset",
        "reference",
        "expires_in",
        "terms",
    ];
    const FILE_OPTION_FIELDS: &[&str] = &[
        "action",
        "keep",
        "party",
        "decimal_mark",
        "date_order",
        "columns",
        "columns-*",
        "sheet",
        "hidden_rows",
        "number_cells",
        "titles",
        "mapping",
        "mapping-saved",
        "save_mapping",
    ];
    const BLOTTER_PARAMETERS: &[&str] = blotter::QUERY_PARAMETERS;
    const PROPOSAL_RESPONSE_FIELDS: &[&str] = &["action", "party", "terms", "reference"];
    const PARTY_FIELDS: &[&str] = &["name", "key", "address"];
    const TOKEN_FIELDS: &[&str] = &["token", "party", "rights", "sight"];
    const ASSET_FIELDS: &[&str] = &["issuer", "symbol", "name", "decimals"];
    const PARTIES_SCREEN_PARAMETERS: &[&str] =
        &["name", "key", "address", "token", "party", "rights", "sight", "issuer", "symbol", "decimals"];
    DeclaredRoutes::default()
        .with_route("GET", "/", BLOTTER_PARAMETERS, None)
        .with_route("GET", "/blotter", BLOTTER_PARAMETERS, None)
        .with_route("GET", "/new", INSTRUCTION_FIELDS, None)
        .with_route("POST", "/new", &[], Form(INSTRUCTION_FIELDS))
        .with_route("POST", "/new/review", &[], Form(INSTRUCTION_FIELDS))
        .with_route("GET", "/instructions", queued_list::QUERY_PARAMETERS, None)
        .with_route("POST", "/instructions", &[], Form(queue_form::FORM_FIELDS))
        .with_route("GET", "/instructions/new", queue_form::FORM_FIELDS, None)
        .with_route("POST", "/instructions/review", &[], Form(queue_form::FORM_FIELDS))
        .with_route("GET", "/instruction", &["party", "reference"], None)
        .with_route("POST", "/instruction", &[], Form(queued_change::FORM_FIELDS))
        .with_route("GET", "/instruction/amend", queued_change::FORM_FIELDS, None)
        .with_route("POST", "/instruction/review", &[], Form(queued_change::FORM_FIELDS))
        .with_route("GET", "/settings", settings::FORM_FIELDS, None)
        .with_route("POST", "/settings", &[], Form(settings::FORM_FIELDS))
        .with_route("POST", "/settings/review", &[], Form(settings::FORM_FIELDS))
        .with_route("POST", "/submit", &[], Form(&["body", "signature-*", "policy", "key-*", "key-signature-*"]))
        .with_route(
            "GET",
            "/failures",
            &["reference", "party", "amount", "asset", "since", "until", "state", "file", "after"],
            None,
        )
        .with_route("GET", "/files", &["after"], None)
        .with_route("POST", "/settlements/{position}", &[], Form(PROPOSAL_RESPONSE_FIELDS))
        .with_route("POST", "/settlements/{position}/review", &[], Form(PROPOSAL_RESPONSE_FIELDS))
        .with_route("POST", "/files", &["name"], CheckedByHandler)
        .with_route("GET", "/files/{id}", &["status", "after"], None)
        .with_route("POST", "/files/{id}/approve", &[], Form(&["digest"]))
        .with_route("POST", "/files/{id}", &[], Form(FILE_OPTION_FIELDS))
        .with_route("GET", "/parties", PARTIES_SCREEN_PARAMETERS, None)
        .with_route("POST", "/parties", &[], Form(PARTY_FIELDS))
        .with_route("POST", "/parties/review", &[], Form(PARTY_FIELDS))
        .with_route("POST", "/tokens", &[], Form(TOKEN_FIELDS))
        .with_route("POST", "/tokens/review", &[], Form(TOKEN_FIELDS))
        .with_route("GET", "/passes", &["party"], None)
        .with_route("POST", "/passes", &[], Form(&["content", "signature", "key"]))
        .with_route("POST", "/assets", &[], Form(ASSET_FIELDS))
        .with_route("POST", "/assets/review", &[], Form(ASSET_FIELDS))
        .with_route("GET", "/blotter/export", blotter::EXPORT_PARAMETERS, None)
        .with_route("GET", "/statements", statement::QUERY_PARAMETERS, None)
        .with_route("GET", "/statements/download", statement::DOWNLOAD_PARAMETERS, None)
        .with_route("GET", "/batches", &["number"], None)
        .with_route("POST", "/sign-in", &[], Form(&["token", "next"]))
}

/// Middleware that reads the token from the session, refuses cross-site requests, and renders errors as HTML.
async fn browser_middleware(State(desk): State<Arc<Desk>>, mut request: Request, next: Next) -> Response {
    let signed_in = session::current_session(&desk, request.headers());
    let token = signed_in.as_ref().map(|session| Arc::clone(&session.token));
    if let Some(session) = signed_in {
        request.extensions_mut().insert(session);
    }
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let current_path = request.uri().path_and_query().filter(|_| is_read).map_or("/", |path| path.as_str()).to_owned();
    let response = match session::require_same_origin(request.headers()) {
        Err(foreign) if !is_read => HttpFailure::from(foreign).into_response(),
        Ok(()) | Err(_) => next.run(request).await,
    };
    let screen = response.extensions().get::<HttpFailure>().map(|failure| match response.status() {
        StatusCode::UNAUTHORIZED => session::sign_in_screen(&current_path, None),
        // Disable automatic updates, because reloading a form's response would resubmit the form.
        _ if !is_read => layout::error_screen(failure).with_auto_updates(false),
        _ => layout::error_screen(failure),
    });
    let response = match screen {
        Some(screen) => {
            let (mut parts, _problem) = response.into_parts();
            parts.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
            parts.headers.remove(header::CONTENT_LENGTH);
            Response::from_parts(parts, layout::render_document(&desk, token.as_deref(), &screen).into_string().into())
        }
        None => response,
    };
    let headers = [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, response).into_response()
}

async fn serve_static_file(PathParameter(name): PathParameter) -> Result<Response, HttpFailure> {
    let (media, content) = match name.as_str() {
        "page.css" => ("text/css", include_str!("../web_ui/page.css")),
        "page.js" => ("text/javascript", include_str!("../web_ui/page.js")),
        "keys.js" => ("text/javascript", include_str!("../web_ui/keys.js")),
        "icon.svg" => ("image/svg+xml", include_str!("../web_ui/icon.svg")),
        _ => return Err(Problem::not_found("file", name).into()),
    };
    Ok(([(header::CONTENT_TYPE, format!("{media}; charset=utf-8"))], content).into_response())
}
