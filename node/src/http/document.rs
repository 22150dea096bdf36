//! The OpenAPI document of a node, generated from its handlers.

use utoipa::openapi::security::{ApiKey, ApiKeyValue, SecurityScheme};
use utoipa::{Modify, OpenApi};

use super::query::ConsistencyText;
use super::reader::READ_CREDENTIAL_HEADER;
use super::{governance, policies, proofs, reads, submit, updates};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Seriatim node",
        description = "Any node can serve any request. Identifiers and canonical bytes are hexadecimal, and quantities are \
             strings of minor units. A party may also be written as its address. To settle in plain JSON, use a \
             desk. On a private ledger, send your parties' read credentials in the `Seriatim-Pass` header, \
             separated by commas."
    ),
    // The empty security requirement `()` makes the read credential optional. Declaring it as a header parameter
    // instead would change the method signatures of generated clients.
    security((), ("read_credential" = [])),
    modifiers(&ReadCredentialScheme),
    paths(
        submit::submit,
        reads::status,
        reads::cluster,
        governance::governance,
        governance::signed_changes,
        governance::submit_change,
        reads::transaction,
        reads::receipt,
        reads::holdings,
        reads::proposals,
        reads::terms,
        reads::reference,
        reads::asset,
        policies::policy,
        policies::policy_changes,
        reads::latest_head,
        reads::consistency_proof,
        updates::updates,
        proofs::evidence,
        proofs::proof_status,
        proofs::attestations,
        proofs::watch_attestations,
        proofs::attestations_of,
    ),
    components(schemas(ConsistencyText))
)]
pub(super) struct NodeOpenApi;

struct ReadCredentialScheme;

impl Modify for ReadCredentialScheme {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        let description = "Read credentials in hexadecimal, separated by commas. A private ledger requires a party's \
            credential to read that party's data. Create one with `seriatim wallet pass`.";
        let scheme =
            SecurityScheme::ApiKey(ApiKey::Header(ApiKeyValue::with_description(READ_CREDENTIAL_HEADER, description)));
        document.components.get_or_insert_default().add_security_scheme("read_credential", scheme);
    }
}
