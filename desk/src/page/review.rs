//! The screen between a form and its effect. It says in words what will happen, and only its button does it.
//!
//! A form is sent to `PATH/review`, which changes nothing. The review sends the same fields on to `PATH`.

use axum::http::StatusCode;
use axum::response::Response;
use client::visible_text;
use maud::{Markup, html};

use super::form::FormValues;
use super::frame::Screen;
use super::parts::number;
use super::visit::Visit;

#[derive(Debug)]
pub(super) struct Review<'a> {
    /// What will happen.
    pub(super) words: Markup,
    /// Whether and how it can be undone.
    pub(super) consequence: &'a str,
    pub(super) button: &'a str,
    /// The route that does it.
    pub(super) action: &'a str,
    /// The address of the form.
    pub(super) back: &'a str,
    pub(super) section: &'static str,
}

impl Review<'_> {
    /// No field takes text and the button has no focus, so a second Enter does nothing.
    pub(super) fn answer(&self, visit: &Visit, values: &FormValues) -> Response {
        let body = html! {
            form #review .card.narrow method="post" action=(self.action) {
                h1 { "Review and confirm" }
                p .hint { "Nothing has happened yet." }
                (self.words)
                p .consequence { (self.consequence) }
                @for (name, value) in values.all() { input type="hidden" name=(name) value=(value); }
                p .wrong role="alert" data-failure {}
                .actions { button #confirm .primary { (self.button) } a #back href=(self.back) { "Go back" } }
            }
        };
        visit.answer(StatusCode::OK, &Screen::new("Review", body).under(self.section))
    }
}

/// A sentence of the engine, with its amounts in groups of digits: a zero too many has to stand out.
pub(super) fn with_amounts(sentence: &str) -> Markup {
    let sentence = visible_text(sentence);
    let words: Vec<&str> = sentence.split(' ').collect();
    // a name may be digits too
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
                @if is_amount(index) { (number(word)) } @else { (word) }
            }
        }
    }
}
