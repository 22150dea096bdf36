//! The layout shared by all screens, and the error screen.

use maud::{DOCTYPE, Markup, html};
use rest::HttpFailure;

use super::components::problem_markup;
use crate::desk::Desk;
use crate::tokens::{AccessToken, TokenRight};

/// The maximum number of signing policy warnings shown as banners. More banners would hide the screen's content.
/// `GET /v1/parties` returns all warnings.
const POLICY_WARNINGS_MAX: usize = 5;

const NAVIGATION_SECTIONS: [(&str, &str); 7] = [
    ("/", "Today"),
    ("/instructions", "Instructions"),
    ("/blotter", "Blotter"),
    ("/files", "Files"),
    ("/statements", "Statements"),
    ("/parties", "Parties"),
    ("/ledger", "Ledger"),
];

#[derive(Debug)]
pub(super) struct Screen {
    title: String,
    /// The path of the navigation section that the screen belongs to.
    navigation_section: &'static str,
    body: Markup,
    /// Whether the screen can still change, so that the browser should subscribe to updates.
    pub(super) has_auto_updates: bool,
}

impl Screen {
    pub(super) fn new(title: impl Into<String>, body: Markup) -> Self {
        Self { title: title.into(), navigation_section: "", body, has_auto_updates: false }
    }

    pub(super) fn in_section(self, section: &'static str) -> Self {
        Self { navigation_section: section, ..self }
    }

    pub(super) fn with_auto_updates(self, auto_updates: bool) -> Self {
        Self { has_auto_updates: auto_updates, ..self }
    }
}

pub(super) fn error_screen(failure: &HttpFailure) -> Screen {
    let body = html! {
        .card.narrow #failure data-live {
            h1 { (failure.0.title.trim_end_matches('.')) }
            (problem_markup(&failure.0))
            p { a href="/" { "Back to Today" } }
        }
    };
    Screen::new(failure.0.name, body).with_auto_updates(failure.0.status >= 500 && !failure.0.has_unknown_effect())
}

pub(super) fn render_document(desk: &Desk, token: Option<&AccessToken>, screen: &Screen) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (client::visible_text(&screen.title)) " · Seriatim" }
                link rel="icon" href="/page/icon.svg";
                link rel="stylesheet" href="/page/page.css";
                script type="module" src="/page/page.js" {}
            }
            body {
                a .skip href="#main" { "Skip to the content" }
                header {
                    a .brand href="/" { img src="/page/icon.svg" alt="" width="22" height="22"; "Seriatim" }
                    @if let Some(token) = token {
                        nav aria-label="Sections" {
                            @for (path, name) in NAVIGATION_SECTIONS.into_iter().chain(token.require_right(TokenRight::Administer).ok().map(|()| ("/settings", "Settings"))) {
                                a href=(path) aria-current=[(path == screen.navigation_section).then_some("page")] { (name) }
                            }
                            a href="/docs/" { "API" }
                        }
                        form .who method="post" action="/sign-out" { span { (token.name) } button .quiet { "Sign out" } }
                    }
                }
                p #cut-off .banner role="status" hidden { "The desk is not responding. This page may be out of date." }
                @match token {
                    Some(token) => (main_element(desk, token, screen)),
                    None => main #main { (screen.body) },
                }
            }
        }
    }
}

fn unresponsive_nodes_banner(nodes: &[u64]) -> Markup {
    let node_ids = nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    html! {
        @if !nodes.is_empty() {
            p #silent .banner {
                @if nodes.len() == 1 { "Node " (node_ids) " is not responding." } @else { "Nodes " (node_ids) " are not responding." }
                " Notify the ledger's operator. For details, see " a href="/ledger" { "Ledger" } "."
            }
        }
    }
}

/// Renders the `<main>` element, which the browser replaces on each automatic update of the screen.
pub(super) fn main_element(desk: &Desk, token: &AccessToken, screen: &Screen) -> Markup {
    html! {
        main #main data-updates[screen.has_auto_updates] {
            #trouble data-live role="status" {
                @if let Some(reason) = desk.engine.not_ready_reason() { p .banner { "This page may be out of date: " (reason) "." } }
                (unresponsive_nodes_banner(&desk.node_monitor.unresponsive_nodes()))
                @if let Some(reason) = desk.engine.event_reader().missing_credentials_warning(&token.visibility()) {
                    p .banner { bdi { (super::components::format_sentence(&reason)) } " See " a href="/parties" { "Parties" } "." }
                }
                @for warning in desk.signing_policy_monitor.warnings(|party| token.visibility().includes_party(party)).iter().take(POLICY_WARNINGS_MAX) {
                    p .banner { bdi { (super::components::format_sentence(warning)) } }
                }
                @if !token.is_party_scoped && !desk.engine.names().warnings().is_empty() {
                    p .banner { "A key is missing, or a party name or asset symbol has been reassigned. See " a href="/parties" { "Parties" } "." }
                }
            }
            (screen.body)
        }
    }
}
