//! The Parties screen, which lists the known parties, their key locations and the assets, with forms to add more.

use axum::response::{IntoResponse, Redirect, Response};
use client::AddressBook;
use desk_engine::EngineError;
use futures::FutureExt;
use ledger::Party;
use maud::{Markup, html};
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, QueryParameters, parse_field};

use super::components::{party_markup, pluralise, untrusted_text_markup};
use super::form::{FilledForm, FormValues, autocomplete_lists};
use super::layout::Screen;
use super::request::{UiRequest, with_screen_part_timeout};
use super::review::ReviewScreen;
use super::{access, instruct, signing};
use crate::desk::Desk;
use crate::http::assets::{NewAsset, register_asset};
use crate::http::parties::{NewParty, register_party};
use crate::problems::http_failure;
use crate::tokens::TokenRight;

/// The maximum number of rows in the parties table and in the assets table.
const ROWS_MAX: usize = 500;
/// The example assets, each as issuer, symbol, name, decimals and initial supply.
const EXAMPLE_ASSETS: [(&str, &str, &str, u8, &str); 2] =
    [("alice", "USD", "US dollar", 2, "100000000.00"), ("bob", "BOND", "4 % bond 2031", 0, "1000000")];

/// The entered values and any error for each form on the Parties screen.
#[derive(Debug, Clone, Default)]
struct PartiesScreenForms {
    party: FilledForm,
    asset: FilledForm,
    token: FilledForm,
}

pub(super) async fn show_token_error(ui_request: UiRequest, token: FilledForm) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Administer)?;
    Ok(ui_request.respond(
        token.status(),
        &render(ui_request.clone(), PartiesScreenForms { token, ..PartiesScreenForms::default() }).await?,
    ))
}

/// Shows the Parties screen. Query parameters refill a form when the user returns from the confirmation screen.
pub(super) async fn show(
    ui_request: UiRequest,
    QueryParameters(values): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let mut forms = PartiesScreenForms::default();
    let form = match (values.get("symbol"), values.get("token")) {
        (Some(_), _) => &mut forms.asset,
        (None, Some(_)) => &mut forms.token,
        (None, None) => &mut forms.party,
    };
    form.values = values;
    ui_request.show(move |ui_request| render(ui_request, forms.clone()).boxed()).await
}

pub(super) async fn review_party(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Administer)?;
    let failure = match describe_new_party(&ui_request.desk, &values) {
        Ok(summary) => {
            let consequence = "The name can be reassigned only by editing the address book.";
            let back_path = &format!("/parties?{}#add-party", values.query_string());
            let review = ReviewScreen {
                summary,
                reversibility_notice: consequence,
                button_label: "Add the party",
                action_path: "/parties",
                back_path,
                navigation_section: "/parties",
            };
            return Ok(review.respond(&ui_request, &values));
        }
        Err(failure) => failure,
    };
    let form = FilledForm::with_failure(values, failure);
    Ok(ui_request.respond(
        form.status(),
        &render(ui_request.clone(), PartiesScreenForms { party: form, ..PartiesScreenForms::default() }).await?,
    ))
}

fn describe_new_party(desk: &Desk, values: &FormValues) -> Result<Markup, HttpFailure> {
    let name = AddressBook::valid_name(values.get_required("name")?);
    let name = name.map_err(|fault| Problem::bad_request("name", fault.to_string()))?;
    let existing = desk.engine.names().address_book().entry(&name).map(|(_, party)| party);
    let name_taken =
        |party: Party| http_failure(EngineError::NameTaken(format!("{name} already refers to {}", party.address())));
    Ok(match (values.get("key").unwrap_or("desk"), existing) {
        ("desk", Some(party)) if !desk.engine.names().is_own_party(&party) => return Err(name_taken(party)),
        ("desk", Some(_)) => {
            html! { p .lead { "The desk already has a key for " (untrusted_text_markup(&name)) " and will continue to use it." } }
        }
        ("desk", None) => html! {
            p .lead { "The desk will create a key for " strong { (untrusted_text_markup(&name)) } ", store it and sign with it." }
            p { "Back up the desk afterwards. If the key is lost, so are the party's funds." }
        },
        ("browser", _) => html! {
            p .lead { "This browser will store the key of " strong { (untrusted_text_markup(&name)) } ", and the desk will show its settlements." }
            .field {
                label for="key-file" { "Key file, if you have one" }
                input #key-file type="file" data-needed[existing.is_some()];
                p .hint { "Otherwise a new key is generated and downloaded. Keep that file safe: it is the only copy \
                    outside this browser." }
            }
        },
        (_, existing) => {
            let party: Party = parse_field("address", values.get_required("address")?)?;
            if let Some(other) = existing.filter(|existing| *existing != party) {
                return Err(name_taken(other));
            }
            html! {
                p .lead { "The name " strong { (untrusted_text_markup(&name)) } " will refer to the following address, which will receive all payments to that name:" }
                pre { (party.address()) }
            }
        }
    })
}

pub(super) async fn review_asset(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    ui_request.principal.token.require_right(TokenRight::Administer)?;
    let (asset, description) = match parse_new_asset(&values).and_then(|new| new.resolve(&ui_request.desk)) {
        Ok(resolved) => resolved,
        Err(problem) => return show_asset_error(ui_request, FilledForm::with_failure(values, problem.into())).await,
    };
    let (desk, issuer) = (&ui_request.desk, party_markup(&ui_request.desk, &asset.issuer));
    let same_symbol_asset = desk
        .engine
        .names()
        .address_book()
        .assets()
        .find(|same_symbol_asset| same_symbol_asset.symbol == asset.symbol && *same_symbol_asset != asset);
    let summary = html! {
        @if let Some(description) = &description {
            p .lead {
                (issuer) " will describe " strong { (asset.symbol) } " as “" (untrusted_text_markup(description.name.as_str())) "”, with "
                strong { (pluralise(description.decimals, "decimal", "decimals")) } "."
            }
        }
        p .lead[description.is_none()] {
            "At this desk, " (asset.symbol) " without an issuer "
            @match same_symbol_asset {
                Some(same_symbol_asset) => { "will continue to refer to the asset issued by " (party_markup(desk, &same_symbol_asset.issuer)) "." },
                None => { "will refer to the asset issued by " (issuer) "." },
            }
        }
    };
    let consequence = match description {
        Some(_) => "This is final: the name and decimals can never be changed.",
        None => "Only the address book changes.",
    };
    let back_path = &format!("/parties?{}#add-asset", values.query_string());
    let review = ReviewScreen {
        summary,
        reversibility_notice: consequence,
        button_label: "Add the asset",
        action_path: "/assets",
        back_path,
        navigation_section: "/parties",
    };
    Ok(review.respond(&ui_request, &values))
}

pub(super) async fn add_party(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    let registration = async {
        let key = values.get("key").unwrap_or("desk");
        let address = (key != "desk").then(|| values.get_required("address").map(str::to_owned)).transpose()?;
        let new = NewParty { name: values.get_required("name")?.to_owned(), address, follow: key == "browser" };
        register_party(&ui_request.desk, &ui_request.principal, new).await
    };
    let Err(failure) = registration.await else { return Ok(Redirect::to("/parties").into_response()) };
    let form = FilledForm::with_failure(values, failure);
    Ok(ui_request.respond(
        form.status(),
        &render(ui_request.clone(), PartiesScreenForms { party: form, ..PartiesScreenForms::default() }).await?,
    ))
}

pub(super) async fn add_asset(ui_request: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    match try_add_asset(&ui_request, &values).await {
        Ok(response) => Ok(response),
        Err(failure) => show_asset_error(ui_request, FilledForm::with_failure(values, failure)).await,
    }
}

async fn show_asset_error(ui_request: UiRequest, form: FilledForm) -> Result<Response, HttpFailure> {
    Ok(ui_request.respond(
        form.status(),
        &render(ui_request.clone(), PartiesScreenForms { asset: form, ..PartiesScreenForms::default() }).await?,
    ))
}

fn parse_new_asset(values: &FormValues) -> Result<NewAsset, Problem> {
    let not_a_number = |_fault| Problem::bad_request("decimals", "must be a number from 0 to 38");
    Ok(NewAsset {
        issuer: values.get_required("issuer")?.to_owned(),
        symbol: values.get_required("symbol")?.to_owned(),
        name: values.get("name").map(str::to_owned),
        decimals: values.get("decimals").map(str::parse).transpose().map_err(not_a_number)?,
    })
}

async fn try_add_asset(ui_request: &UiRequest, values: &FormValues) -> Result<Response, HttpFailure> {
    let (desk, new) = (&ui_request.desk, parse_new_asset(values)?);
    if let (asset, Some(description)) = new.resolve(desk)?
        && !desk.engine.names().is_own_party(&asset.issuer)
    {
        ui_request.principal.token.check_may_act_for(&asset.issuer)?;
        register_asset(desk, &ui_request.principal, NewAsset { name: None, decimals: None, ..new }).await?;
        return signing::request_signature(
            ui_request,
            &desk.engine.external_signing().prepare_description(description).await.map_err(http_failure)?,
        )
        .await;
    }
    register_asset(desk, &ui_request.principal, new).await?;
    Ok(Redirect::to("/parties").into_response())
}

/// Returns whether to offer the example data. It is offered only on a development ledger, because ledger changes are
/// permanent.
pub(super) async fn should_offer_example_data(ui_request: &UiRequest) -> bool {
    let has_rights = ui_request.has_right(TokenRight::Administer) && ui_request.has_right(TokenRight::Settle);
    has_rights
        && with_screen_part_timeout(ui_request.desk.engine.client().cluster())
            .await
            .is_ok_and(|cluster| cluster.name == "dev")
}

pub(super) async fn add_example_data(ui_request: UiRequest) -> Result<Redirect, HttpFailure> {
    if !should_offer_example_data(&ui_request).await {
        return Err(Problem::new(
            ProblemKind::Forbidden,
            "the example is available only to administrators, on a ledger named dev",
        )
        .into());
    }
    let (desk, principal) = (&ui_request.desk, &ui_request.principal);
    for (party, symbol, name, decimals, amount) in EXAMPLE_ASSETS {
        register_party(desk, principal, NewParty { name: party.to_owned(), address: None, follow: false }).await?;
        let (issuer, name) = (party.to_owned(), Some(name.to_owned()));
        register_asset(desk, principal, NewAsset { issuer, symbol: symbol.to_owned(), name, decimals: Some(decimals) })
            .await?;
        let (reference, amount) = (format!("First {symbol}"), format!("{amount} {symbol}@{party}"));
        let fields = [("action", "issue"), ("party", party), ("reference", &reference), ("deliver", &amount)];
        let issue =
            fields.into_iter().fold(FormValues::default(), |values, (name, value)| values.with_field(name, value));
        desk.engine
            .settler()
            .settle(principal.clone(), 0, instruct::parse_instruction(&issue)?)
            .await
            .map_err(http_failure)?;
    }
    Ok(Redirect::to("/"))
}

async fn render(
    ui_request: UiRequest,
    PartiesScreenForms { party, asset, token }: PartiesScreenForms,
) -> Result<Screen, HttpFailure> {
    let (desk, may_add) = (&ui_request.desk, ui_request.has_right(TokenRight::Administer));
    let body = html! {
        .heading { h1 { "Parties and assets" } }
        @for warning in desk.engine.names().warnings().iter().filter(|_| !ui_request.visibility().is_scoped()) { .problem role="alert" { p { (warning.text) "." } } }
        .columns.wide {
            section .card { h2 { "Parties" } (render_parties_table(&ui_request)) }
            @if may_add { .forms { (party_form(&party)) (access::token_form(&token)) } }
        }
        .columns.wide {
            section .card { h2 { "Assets" } (render_assets_table(desk).await?) }
            @if may_add { (asset_form(&asset)) }
        }
        (autocomplete_lists(desk, &ui_request.visibility()))
    };
    Ok(Screen::new("Parties", body).in_section("/parties"))
}

fn render_parties_table(ui_request: &UiRequest) -> Markup {
    let (desk, book, visibility) =
        (&ui_request.desk, ui_request.desk.engine.names().address_book(), ui_request.visibility());
    let visible_parties = || book.parties().filter(|(_, party)| visibility.includes_party(party));
    let needs_credential = |party: &Party| {
        let (names, may_add_credential) = (
            desk.engine.names(),
            ui_request.has_right(TokenRight::Settle) && ui_request.principal.token.check_may_act_for(party).is_ok(),
        );
        desk.engine.client().is_known_private()
            && names.is_followed(party)
            && !names.is_own_party(party)
            && may_add_credential
    };
    html! {
        @if visible_parties().next().is_none() { p .empty { "No parties yet." } } @else {
            table .stacked {
                thead { tr { th { "Name" } th { "Key" } th { "Address" } } }
                tbody {
                    @for (name, party) in visible_parties().take(ROWS_MAX) {
                        tr {
                            td { a href={ "/blotter?" (FormValues::default().with_field("party", name).query_string()) } { (name) }
                                @if needs_credential(&party) {
                                    br; a href={ "/passes?" (FormValues::default().with_field("party", name).query_string()) } {
                                        @if desk.engine.client().can_read_for(&party) { "Renew read credential" } @else { "Add read credential" }
                                    }
                                }
                            }
                            @if desk.engine.names().blocked_reason(&party).is_some() { td .wrong { "unusable" } }
                            @else if desk.engine.names().is_own_party(&party) { td { "at the desk" } }
                            @else if desk.engine.names().is_key_missing(&party) { td .wrong { "missing" } }
                            @else if desk.engine.names().is_followed(&party) { td data-key=(party) { "elsewhere" } }
                            @else { td { "held by the party" } }
                            td { code .address { (party.address()) } }
                        }
                    }
                }
            }
            @if visible_parties().nth(ROWS_MAX).is_some() { p .hint { "More parties are listed in the address book." } }
        }
    }
}

async fn render_assets_table(desk: &Desk) -> Result<Markup, Problem> {
    let assets: Vec<_> = desk.engine.names().address_book().assets().take(ROWS_MAX).collect();
    let lookups = assets.iter().map(|asset| desk.engine.assets().description(asset));
    let descriptions = futures::future::try_join_all(lookups).await?;
    Ok(html! {
        @if assets.is_empty() { p .empty { "No assets yet." } } @else {
            table {
                thead { tr { th { "Symbol" } th { "Issuer" } th { "Name" } th .right { "Decimals" } } }
                tbody {
                    @for (asset, description) in assets.into_iter().zip(descriptions) {
                        tr {
                            td { (asset.symbol) }
                            td { (party_markup(desk, &asset.issuer)) }
                            @match description {
                                Some(described) => { td { (untrusted_text_markup(described.name.as_str())) } td .right {
                                    (described.decimals)
                                    @if desk.engine.assets().needs_decimal_point(&asset).await? {
                                        span .hint { " (amounts need a decimal point)" }
                                    }
                                } },
                                None => td .hint colspan="2" { "not described: amounts are in minor units" },
                            }
                        }
                    }
                }
            }
        }
    })
}

fn party_form(form: &FilledForm) -> Markup {
    let keys = [
        ("desk", "Created and stored by the desk"),
        ("browser", "Stored in this browser"),
        ("other", "Held by the counterparty"),
    ];
    html! {
        form #add-party .card method="post" action="/parties/review" {
            h2 { "Add a party" }
            (form.render_non_field_error(&["name", "address"]))
            (form.text_field("name", "Name", "", None))
            (form.dropdown("key", "Key", &keys.map(|(value, text)| (value.to_owned(), text.to_owned()))))
            .for-other { (form.text_field("address", "Address", "Addresses begin with party1.", None)) }
            button .primary { "Add the party…" }
        }
    }
}

fn asset_form(form: &FilledForm) -> Markup {
    html! {
        form #add-asset .card method="post" action="/assets/review" {
            h2 { "Add an asset" }
            (form.render_non_field_error(&["issuer", "symbol", "name", "decimals"]))
            .two {
                (form.text_field("issuer", "Issuer", "", Some("parties")))
                (form.text_field("symbol", "Symbol", "", None))
                (form.text_field_with_id("asset-name", "name", "Name", ""))
                (form.text_field("decimals", "Decimals", "", None))
            }
            p .hint { "The issuer sets the name and decimals, which can never be changed. Leave both empty for a \
                counterparty's asset." }
            button .primary { "Add the asset…" }
        }
    }
}
