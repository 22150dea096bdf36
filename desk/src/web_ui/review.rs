//! The confirmation screen, which describes what a submitted form will do. Nothing takes effect until the user
//! confirms.
//!
//! A form is posted to `PATH/review`, which only shows the confirmation screen. That screen then posts the same fields
//! to `PATH`.

use axum::http::StatusCode;
use axum::response::Response;
use client::visible_text;
use maud::{Markup, html};

use super::components::number_markup;
use super::form::FormValues;
use super::layout::Screen;
use super::request::UiRequest;

#[derive(Debug)]
pub(super) struct ReviewScreen<'a> {
    /// A description of the action to confirm.
    pub(super) summary: Markup,
    /// Tells the user whether and how the action can be undone.
    pub(super) reversibility_notice: &'a str,
    pub(super) button_label: &'a str,
    /// The route that performs the action on confirmation.
    pub(super) action_path: &'a str,
    /// The URL of the original form, for the "Go back" link.
    pub(super) back_path: &'a str,
    pub(super) navigation_section: &'static str,
}

impl ReviewScreen<'_> {
    /// Renders the review screen. It has no text field and the button is not focused, so pressing Enter twice does not
    /// confirm.
    pub(super) fn respond(&self, ui_request: &UiRequest, values: &FormValues) -> Response {
        let body = html! {
            form #review .card.narrow method="post" action=(self.action_path) {
                h1 { "Review and confirm" }
                p .hint { "Nothing has happened yet." }
                (self.summary)
                p .consequence { (self.reversibility_notice) }
                @for (name, value) in values.all_fields() { input type="hidden" name=(name) value=(value); }
                p .wrong role="alert" data-failure {}
                .actions { button #confirm .primary { (self.button_label) } a #back href=(self.back_path) { "Go back" } }
            }
        };
        ui_request.respond(StatusCode::OK, &Screen::new("Review", body).in_section(self.navigation_section))
    }
}

/// Renders a sentence with thousands separators in its amounts, so that an accidental extra zero is easy to notice.
pub(super) fn render_with_digit_grouping(sentence: &str) -> Markup {
    let sentence = visible_text(sentence);
    let words: Vec<&str> = sentence.split(' ').collect();
    // Treat digits as an amount only after a word such as "pays", because a party name can also consist of digits.
    let is_amount = |index: usize| {
        index
            .checked_sub(1)
            .is_some_and(|before| ["pays", "issues", "deliver", "has", "its", "by"].contains(&words[before]))
            && words[index].bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
    };
    html! {
        bdi {
            @for (index, word) in words.iter().enumerate() {
                @if index > 0 { " " }
                @if is_amount(index) { (number_markup(word)) } @else { (word) }
            }
        }
    }
}
