//! The Parties screen, which lists the known parties, their key locations and the assets, with forms to add more.

use axum::response::{IntoResponse, Redirect, Response};
use client::AddressBook;
use desk_engine::EngineError;
use futures::FutureExt;
use ledger::Party;
use maud::{Markup, html};
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, QueryParameters, parsed};

use super::components::{counted, party_markup, written};
use super::form::{FilledForm, FormValues, suggestions};
use super::layout::Screen;
use super::request::{UiRequest, with_part_timeout};
use super::review::Review;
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

/// The screen's forms, of which one may have been refused.
#[derive(Debug, Clone, Default)]
struct PartyForms {
    party: FilledForm,
    asset: FilledForm,
    token: FilledForm,
}

pub(super) async fn refuse_token(visit: UiRequest, token: FilledForm) -> Result<Response, HttpFailure> {
    visit.by.token.may(TokenRight::Administer)?;
    Ok(visit.answer(token.status(), &render(visit.clone(), PartyForms { token, ..PartyForms::default() }).await?))
}

/// Shows the Parties screen. Query parameters refill a form when the user goes back from its review.
pub(super) async fn show(
    visit: UiRequest,
    QueryParameters(values): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let mut forms = PartyForms::default();
    let form = match (values.get("symbol"), values.get("token")) {
        (Some(_), _) => &mut forms.asset,
        (None, Some(_)) => &mut forms.token,
        (None, None) => &mut forms.party,
    };
    form.values = values;
    visit.show(move |visit| render(visit, forms.clone()).boxed()).await
}

pub(super) async fn review(visit: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    visit.by.token.may(TokenRight::Administer)?;
    let failure = match party_words(&visit.desk, &values) {
        Ok(words) => {
            let consequence = "The name can be reassigned only by editing the address book.";
            let back = &format!("/parties?{}#add-party", values.query());
            let review =
                Review { words, consequence, button: "Add the party", action: "/parties", back, section: "/parties" };
            return Ok(review.answer(&visit, &values));
        }
        Err(failure) => failure,
    };
    let form = FilledForm::failed(values, failure);
    Ok(visit.answer(form.status(), &render(visit.clone(), PartyForms { party: form, ..PartyForms::default() }).await?))
}

fn party_words(desk: &Desk, values: &FormValues) -> Result<Markup, HttpFailure> {
    let name = AddressBook::valid_name(values.required("name")?);
    let name = name.map_err(|fault| Problem::bad_request("name", fault.to_string()))?;
    let known = desk.engine.names().book().entry(&name).map(|(_, party)| party);
    let taken =
        |party: Party| http_failure(EngineError::NameTaken(format!("{name} already refers to {}", party.address())));
    Ok(match (values.get("key").unwrap_or("desk"), known) {
        ("desk", Some(party)) if !desk.engine.names().is_own(&party) => return Err(taken(party)),
        ("desk", Some(_)) => {
            html! { p .lead { "The desk already has a key for " (written(&name)) " and will continue to use it." } }
        }
        ("desk", None) => html! {
            p .lead { "The desk will create a key for " strong { (written(&name)) } ", store it and sign with it." }
            p { "Back up the desk afterwards. If the key is lost, so are the party's funds." }
        },
        ("browser", _) => html! {
            p .lead { "This browser will store the key of " strong { (written(&name)) } ", and the desk will show its settlements." }
            .field {
                label for="key-file" { "Key file, if you have one" }
                input #key-file type="file" data-needed[known.is_some()];
                p .hint { "Otherwise a new key is generated and downloaded. Keep that file safe: it is the only copy \
                    outside this browser." }
            }
        },
        (_, known) => {
            let party: Party = parsed("address", values.required("address")?)?;
            if let Some(other) = known.filter(|known| *known != party) {
                return Err(taken(other));
            }
            html! {
                p .lead { "The name " strong { (written(&name)) } " will refer to the following address, which will receive all payments to that name:" }
                pre { (party.address()) }
            }
        }
    })
}

pub(super) async fn review_asset(visit: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    visit.by.token.may(TokenRight::Administer)?;
    let (asset, description) = match new_asset(&values).and_then(|new| new.resolve(&visit.desk)) {
        Ok(resolved) => resolved,
        Err(problem) => return refuse_asset(visit, FilledForm::failed(values, problem.into())).await,
    };
    let (desk, issuer) = (&visit.desk, party_markup(&visit.desk, &asset.issuer));
    let other = desk.engine.names().book().assets().find(|other| other.symbol == asset.symbol && *other != asset);
    let words = html! {
        @if let Some(description) = &description {
            p .lead {
                (issuer) " will describe " strong { (asset.symbol) } " as “" (written(description.name.as_str())) "”, with "
                strong { (counted(description.decimals, "decimal", "decimals")) } "."
            }
        }
        p .lead[description.is_none()] {
            "At this desk, " (asset.symbol) " without an issuer "
            @match other {
                Some(other) => { "will continue to refer to the asset issued by " (party_markup(desk, &other.issuer)) "." },
                None => { "will refer to the asset issued by " (issuer) "." },
            }
        }
    };
    let consequence = match description {
        Some(_) => "This is final: the name and decimals can never be changed.",
        None => "Only the address book changes.",
    };
    let back = &format!("/parties?{}#add-asset", values.query());
    let review = Review { words, consequence, button: "Add the asset", action: "/assets", back, section: "/parties" };
    Ok(review.answer(&visit, &values))
}

pub(super) async fn add(visit: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    let added = async {
        let key = values.get("key").unwrap_or("desk");
        let address = (key != "desk").then(|| values.required("address").map(str::to_owned)).transpose()?;
        let new = NewParty { name: values.required("name")?.to_owned(), address, follow: key == "browser" };
        register_party(&visit.desk, &visit.by, new).await
    };
    let Err(failure) = added.await else { return Ok(Redirect::to("/parties").into_response()) };
    let form = FilledForm::failed(values, failure);
    Ok(visit.answer(form.status(), &render(visit.clone(), PartyForms { party: form, ..PartyForms::default() }).await?))
}

pub(super) async fn add_asset(visit: UiRequest, values: FormValues) -> Result<Response, HttpFailure> {
    match try_add_asset(&visit, &values).await {
        Ok(response) => Ok(response),
        Err(failure) => refuse_asset(visit, FilledForm::failed(values, failure)).await,
    }
}

async fn refuse_asset(visit: UiRequest, form: FilledForm) -> Result<Response, HttpFailure> {
    Ok(visit.answer(form.status(), &render(visit.clone(), PartyForms { asset: form, ..PartyForms::default() }).await?))
}

fn new_asset(values: &FormValues) -> Result<NewAsset, Problem> {
    let not_a_number = |_fault| Problem::bad_request("decimals", "must be a number from 0 to 38");
    Ok(NewAsset {
        issuer: values.required("issuer")?.to_owned(),
        symbol: values.required("symbol")?.to_owned(),
        name: values.get("name").map(str::to_owned),
        decimals: values.get("decimals").map(str::parse).transpose().map_err(not_a_number)?,
    })
}

async fn try_add_asset(visit: &UiRequest, values: &FormValues) -> Result<Response, HttpFailure> {
    let (desk, new) = (&visit.desk, new_asset(values)?);
    if let (asset, Some(description)) = new.resolve(desk)?
        && !desk.engine.names().is_own(&asset.issuer)
    {
        visit.by.token.may_act_for(&asset.issuer)?;
        register_asset(desk, &visit.by, NewAsset { name: None, decimals: None, ..new }).await?;
        return signing::ask(
            visit,
            &desk.engine.signing().prepare_description(description).await.map_err(http_failure)?,
        )
        .await;
    }
    register_asset(desk, &visit.by, new).await?;
    Ok(Redirect::to("/parties").into_response())
}

/// Returns whether to offer the example data. It is offered only on a development ledger, because ledger changes are
/// permanent.
pub(super) async fn offers_example(visit: &UiRequest) -> bool {
    let may = visit.may(TokenRight::Administer) && visit.may(TokenRight::Settle);
    may && with_part_timeout(visit.desk.engine.client().cluster()).await.is_ok_and(|cluster| cluster.name == "dev")
}

pub(super) async fn add_example(visit: UiRequest) -> Result<Redirect, HttpFailure> {
    if !offers_example(&visit).await {
        return Err(Problem::new(
            ProblemKind::Forbidden,
            "the example is available only to administrators, on a ledger named dev",
        )
        .into());
    }
    let (desk, by) = (&visit.desk, &visit.by);
    for (party, symbol, name, decimals, amount) in EXAMPLE_ASSETS {
        register_party(desk, by, NewParty { name: party.to_owned(), address: None, follow: false }).await?;
        let (issuer, name) = (party.to_owned(), Some(name.to_owned()));
        register_asset(desk, by, NewAsset { issuer, symbol: symbol.to_owned(), name, decimals: Some(decimals) })
            .await?;
        let (reference, amount) = (format!("First {symbol}"), format!("{amount} {symbol}@{party}"));
        let fields = [("action", "issue"), ("party", party), ("reference", &reference), ("deliver", &amount)];
        let issue = fields.into_iter().fold(FormValues::default(), |values, (name, value)| values.with(name, value));
        desk.engine.settler().settle(by.clone(), 0, instruct::instruction(&issue)?).await.map_err(http_failure)?;
    }
    Ok(Redirect::to("/"))
}

async fn render(visit: UiRequest, PartyForms { party, asset, token }: PartyForms) -> Result<Screen, HttpFailure> {
    let (desk, may_add) = (&visit.desk, visit.may(TokenRight::Administer));
    let body = html! {
        .heading { h1 { "Parties and assets" } }
        @for warning in desk.engine.names().warnings().iter().filter(|_| !visit.sight().is_confined()) { .problem role="alert" { p { (warning.text) "." } } }
        .columns.wide {
            section .card { h2 { "Parties" } (parties(&visit)) }
            @if may_add { .forms { (party_form(&party)) (access::token_form(&token)) } }
        }
        .columns.wide {
            section .card { h2 { "Assets" } (assets(desk).await?) }
            @if may_add { (asset_form(&asset)) }
        }
        (suggestions(desk, &visit.sight()))
    };
    Ok(Screen::new("Parties", body).under("/parties"))
}

fn parties(visit: &UiRequest) -> Markup {
    let (desk, book, sight) = (&visit.desk, visit.desk.engine.names().book(), visit.sight());
    let seen = || book.parties().filter(|(_, party)| sight.includes(party));
    let needs_passes = |party: &Party| {
        let (names, may_give) =
            (desk.engine.names(), visit.may(TokenRight::Settle) && visit.by.token.may_act_for(party).is_ok());
        desk.engine.client().is_known_private() && names.is_followed(party) && !names.is_own(party) && may_give
    };
    html! {
        @if seen().next().is_none() { p .empty { "No parties yet." } } @else {
            table .stacked {
                thead { tr { th { "Name" } th { "Key" } th { "Address" } } }
                tbody {
                    @for (name, party) in seen().take(ROWS_MAX) {
                        tr {
                            td { a href={ "/blotter?" (FormValues::default().with("party", name).query()) } { (name) }
                                @if needs_passes(&party) {
                                    br; a href={ "/passes?" (FormValues::default().with("party", name).query()) } {
                                        @if desk.engine.client().can_read_for(&party) { "Renew read credential" } @else { "Add read credential" }
                                    }
                                }
                            }
                            @if desk.engine.names().why_blocked(&party).is_some() { td .wrong { "unusable" } }
                            @else if desk.engine.names().is_own(&party) { td { "at the desk" } }
                            @else if desk.engine.names().is_key_missing(&party) { td .wrong { "missing" } }
                            @else if desk.engine.names().is_followed(&party) { td data-key=(party) { "elsewhere" } }
                            @else { td { "held by the party" } }
                            td { code .address { (party.address()) } }
                        }
                    }
                }
            }
            @if seen().nth(ROWS_MAX).is_some() { p .hint { "More parties are listed in the address book." } }
        }
    }
}

async fn assets(desk: &Desk) -> Result<Markup, Problem> {
    let assets: Vec<_> = desk.engine.names().book().assets().take(ROWS_MAX).collect();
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
                                Some(described) => { td { (written(described.name.as_str())) } td .right {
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
            (form.failure_besides(&["name", "address"]))
            (form.field("name", "Name", "", None))
            (form.choice("key", "Key", &keys.map(|(value, text)| (value.to_owned(), text.to_owned()))))
            .for-other { (form.field("address", "Address", "Addresses begin with party1.", None)) }
            button .primary { "Add the party…" }
        }
    }
}

fn asset_form(form: &FilledForm) -> Markup {
    html! {
        form #add-asset .card method="post" action="/assets/review" {
            h2 { "Add an asset" }
            (form.failure_besides(&["issuer", "symbol", "name", "decimals"]))
            .two {
                (form.field("issuer", "Issuer", "", Some("parties")))
                (form.field("symbol", "Symbol", "", None))
                (form.field_as("asset-name", "name", "Name", ""))
                (form.field("decimals", "Decimals", "", None))
            }
            p .hint { "The issuer sets the name and decimals, which can never be changed. Leave both empty for a \
                counterparty's asset." }
            button .primary { "Add the asset…" }
        }
    }
}
