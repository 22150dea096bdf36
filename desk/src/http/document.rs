//! The OpenAPI document of a desk, generated from its handlers.

use utoipa::openapi::path::{ParameterBuilder, ParameterIn};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::{OpenApi, PartialSchema};

use super::{
    assets, events, files, instructions, mappings, parties, queued, read_credentials, settlements, signing, tokens,
};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Seriatim desk",
        description = "A JSON API for settlement. Each of a party's references settles at most once, however often \
            it is submitted. To try a call here, press Authorize and paste the contents of the desk's \
            `admin.token` file."
    ),
    security(("token" = [])),
    paths(
        instructions::settle,
        files::settle_file,
        super::results::list_files,
        super::results::get_file,
        super::results::get_response_file,
        super::results::approve_file,
        super::results::list_failures,
        super::results::dismiss_failure,
        queued::queue_instruction,
        queued::list_instructions,
        queued::get_instruction,
        queued::hold_instruction,
        queued::release_instruction,
        queued::approve_instruction,
        queued::amend_instruction,
        queued::cancel_instruction,
        queued::get_day_totals,
        queued::release_restore_holds,
        queued::get_settings,
        queued::change_settings,
        mappings::list_mappings,
        mappings::get_mapping,
        mappings::save_mapping,
        mappings::remove_mapping,
        settlements::list_settlements,
        settlements::get_settlement,
        settlements::get_receipt,
        settlements::get_proof,
        parties::get_balances,
        super::statements::get_statement,
        events::watch_events,
        super::changes::list_changes,
        super::changes::list_balances,
        parties::merge_positions,
        parties::list_parties,
        parties::add_party,
        assets::list_assets,
        assets::get_asset,
        assets::add_asset,
        signing::prepare,
        signing::prepare_description,
        signing::submit,
        read_credentials::prepare_read_credential,
        read_credentials::add_read_credential,
        tokens::list_tokens,
        tokens::add_token,
        tokens::revoke_token,
    ),
    tags((name = "settlements"), (name = "instructions"), (name = "mappings"), (name = "streams"), (name = "names"), (name = "signing"), (name = "tokens"))
)]
struct DeskOpenApi;

pub(super) fn openapi_document() -> utoipa::openapi::OpenApi {
    let mut document = DeskOpenApi::openapi();
    let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    document.components.get_or_insert_default().add_security_scheme("token", bearer);
    let key = ParameterBuilder::new()
        .name("Idempotency-Key")
        .parameter_in(ParameterIn::Header)
        .required(utoipa::openapi::Required::False)
        .description(Some(
            "A retry with the same key returns the original response, with `Idempotent-Replayed: true`. Reusing a \
             key with a different payload is refused.",
        ))
        .schema(Some(String::schema()))
        .build();
    let paths_with_idempotency_key = document.paths.paths.iter_mut().filter(|(name, _)| *name != "/v1/files");
    for operation in paths_with_idempotency_key.flat_map(|(_, path)| [&mut path.post, &mut path.delete]).flatten() {
        operation.parameters.get_or_insert_default().push(key.clone().into());
    }
    document
}
