//! Parses submitted form values, and renders fields with their values and validation errors.

use std::collections::BTreeMap;

use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use maud::{Markup, html};
use proto::Problem;
use rest::HttpFailure;
use serde::Deserialize;

use super::components::{format_sentence, problem_markup};
use crate::desk::Desk;

/// The maximum size of a submitted form, in bytes. It must be large enough for a transaction in hexadecimal.
const FORM_BYTES_MAX: usize = 1024 * 1024;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(transparent)]
pub(super) struct FormValues(BTreeMap<String, String>);

impl<S: Send + Sync> FromRequest<S> for FormValues {
    type Rejection = HttpFailure;

    async fn from_request(request: Request, _state: &S) -> Result<Self, HttpFailure> {
        Ok(Self::read(request).await?)
    }
}

impl FormValues {
    pub(super) async fn read(request: Request) -> Result<Self, Problem> {
        let invalid_form_error = |reason: String| Problem::bad_request("form", reason);
        let body = axum::body::to_bytes(request.into_body(), FORM_BYTES_MAX).await;
        serde_urlencoded::from_bytes(&body.map_err(|fault| invalid_form_error(fault.to_string()))?)
            .map_err(|fault| invalid_form_error(fault.to_string()))
    }

    /// Returns a field's trimmed value, or `None` if it is missing or empty.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    /// Returns the names and values of the non-empty fields.
    pub(super) fn non_empty_fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.keys().filter_map(|name| Some((name.as_str(), self.get(name)?)))
    }

    /// Returns whether the field was submitted, even if empty.
    pub(super) fn has_field(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the name and untrimmed value of every submitted field, including empty fields.
    pub(super) fn all_fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Joins a number field and an asset field into an amount, unless the number field already includes an asset.
    pub(super) fn amount_text(&self, number: &str, asset: &str) -> Option<String> {
        let number = self.get(number)?;
        let asset = self.get(asset).filter(|_| !number.contains(char::is_alphabetic));
        Some(asset.map_or_else(|| number.to_owned(), |asset| format!("{number} {asset}")))
    }

    pub(super) fn get_required(&self, name: &str) -> Result<&str, Problem> {
        self.get(name).ok_or_else(|| Problem::bad_request(name, "is missing"))
    }

    pub(super) fn with_field(&self, name: &str, value: &str) -> Self {
        let mut values = self.0.clone();
        values.insert(name.to_owned(), value.to_owned());
        Self(values)
    }

    /// Encodes all fields, including empty fields, as a query string.
    pub(super) fn query_string_with_empty_fields(&self) -> String {
        serde_urlencoded::to_string(&self.0).unwrap_or_default()
    }

    pub(super) fn query_string(&self) -> String {
        let non_empty: Vec<_> = self.0.iter().filter(|(_, value)| !value.is_empty()).collect();
        serde_urlencoded::to_string(non_empty).unwrap_or_default()
    }
}

/// A form to render, with any submitted values and the error that they caused.
#[derive(Debug, Clone, Default)]
pub(super) struct FilledForm {
    pub(super) values: FormValues,
    pub(super) failure: Option<HttpFailure>,
}

impl FilledForm {
    pub(super) fn with_failure(values: FormValues, failure: HttpFailure) -> Self {
        Self { values, failure: Some(failure) }
    }

    pub(super) fn status(&self) -> StatusCode {
        self.failure.as_ref().and_then(|failure| StatusCode::from_u16(failure.0.status).ok()).unwrap_or(StatusCode::OK)
    }

    /// Renders the form's error, unless it is already shown next to one of `fields`.
    pub(super) fn render_non_field_error(&self, fields: &[&str]) -> Markup {
        let is_shown = fields.iter().any(|field| self.field_error(field).is_some());
        html! { @if let Some(failure) = self.failure.as_ref().filter(|_| !is_shown) { (problem_markup(&failure.0)) } }
    }

    /// Renders a labelled text field. `list` is the id of its `datalist` of suggestions.
    pub(super) fn text_field(&self, name: &str, label: &str, hint: &str, list: Option<&str>) -> Markup {
        self.labelled_field(name, label, hint, &self.text_input(name, name, list))
    }

    /// Renders inputs for a number and an asset, named `NAME` and `NAME_asset`.
    pub(super) fn amount_field(&self, name: &str, label: &str) -> Markup {
        let (asset, is_invalid) = (format!("{name}_asset"), self.field_error(name).is_some());
        let inputs = html! {
            .pair {
                input id=(name) name=(name) value=[self.values.get(name)] inputmode="decimal" placeholder="0.00" autocomplete="off"
                    required autofocus[is_invalid] aria-invalid=[is_invalid.then_some("true")] aria-describedby={ (name) "-hint" };
                input id=(asset) name=(asset) value=[self.values.get(&asset)] list="assets" placeholder="Asset" autocomplete="off"
                    required aria-label={ (label) ": asset" };
            }
        };
        self.labelled_field(name, label, "", &inputs)
    }

    pub(super) fn date_field(&self, name: &str, label: &str, hint: &str) -> Markup {
        let input = html! {
            input type="date" id=(name) name=(name) value=[self.values.get(name)]
                aria-invalid=[self.field_error(name).map(|_| "true")] aria-describedby={ (name) "-hint" };
        };
        self.labelled_field(name, label, hint, &input)
    }

    /// Renders a labelled multi-line text field.
    pub(super) fn text_area(&self, name: &str, label: &str, hint: &str) -> Markup {
        let area = html! {
            textarea id=(name) name=(name) rows="3" spellcheck="false" aria-invalid=[self.field_error(name).map(|_| "true")]
                aria-describedby={ (name) "-hint" } { (self.values.get(name).unwrap_or_default()) }
        };
        self.labelled_field(name, label, hint, &area)
    }

    /// Renders a drop-down list from `(value, label)` pairs.
    pub(super) fn dropdown(&self, name: &str, label: &str, options: &[(String, String)]) -> Markup {
        let select = html! {
            select id=(name) name=(name) aria-describedby={ (name) "-hint" } {
                @for (value, text) in options { option value=(value) selected[self.values.get(name) == Some(value)] { (text) } }
            }
        };
        self.labelled_field(name, label, "", &select)
    }

    /// Renders a labelled text field with an explicit element id, for screens on which two fields have the same name.
    pub(super) fn text_field_with_id(&self, id: &str, name: &str, label: &str, hint: &str) -> Markup {
        html! { .field { label for=(id) { (label) } (self.text_input(id, name, None)) (self.hint_or_error(id, name, hint)) } }
    }

    fn text_input(&self, id: &str, name: &str, list: Option<&str>) -> Markup {
        let is_invalid = self.field_error(name).is_some();
        html! {
            input id=(id) name=(name) value=[self.values.get(name)] list=[list] autocomplete="off" autocapitalize="off" spellcheck="false"
                autofocus[is_invalid] aria-invalid=[is_invalid.then_some("true")] aria-describedby={ (id) "-hint" };
        }
    }

    fn labelled_field(&self, name: &str, label: &str, hint: &str, control: &Markup) -> Markup {
        html! { .field { label for=(name) { (label) } (control) (self.hint_or_error(name, name, hint)) } }
    }

    fn hint_or_error(&self, id: &str, name: &str, hint: &str) -> Markup {
        html! {
            @match self.field_error(name) {
                Some(reason) => p .wrong id={ (id) "-hint" } role="alert" { (reason) },
                None => p .hint id={ (id) "-hint" } { (hint) },
            }
        }
    }

    fn field_error(&self, name: &str) -> Option<String> {
        let reason = &self.failure.as_ref()?.0.violations.iter().find(|violation| violation.field == name)?.description;
        Some(format_sentence(&if reason.starts_with("is ") || reason.starts_with("must ") {
            format!("this {reason}")
        } else {
            reason.clone()
        }))
    }
}

/// Renders the `parties` and `assets` datalists for autocompletion.
pub(super) fn autocomplete_lists(desk: &Desk, visibility: &desk_engine::Visibility) -> Markup {
    let book = desk.engine.names().address_book();
    html! {
        datalist #parties { @for (name, _) in book.parties().filter(|(_, party)| visibility.includes_party(party)) { option value=(name) {} } }
        datalist #assets { @for asset in book.assets() { option value=(book.asset_text(&asset)) {} } }
    }
}
