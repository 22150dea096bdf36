//! Serves a server's OpenAPI document, and Swagger UI for trying out the API. Swagger UI loads no external resources.

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::http::header;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use bytes::Bytes;
use proto::Problem;
use serde_json::{Map, Value, json};
use utoipa::OpenApi;
use utoipa::openapi::{Content, Ref, ResponseBuilder};
use utoipa_swagger_ui::Config;

use crate::catalogue;
use crate::declared::{DeclaredRoutes, refuse_undeclared_inputs};
use crate::problem::{HttpFailure, PROBLEM_JSON_MEDIA_TYPE, ProblemDetails};
use crate::request::PathParameter;

/// The Content Security Policy for Swagger UI, which needs inline styles and `data:` images.
const SWAGGER_UI_CSP: &str =
    "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; frame-ancestors 'none'";

#[derive(OpenApi)]
#[openapi(paths(catalogue::list_errors, catalogue::explain_error), components(schemas(ProblemDetails)))]
struct ErrorCatalogueApi;

/// Returns the routes `/openapi.json`, `/docs/` and `/v1/errors`. `document` is called on the first request for the
/// OpenAPI document.
pub fn documentation_routes<S: Clone + Send + Sync + 'static>(document: fn() -> utoipa::openapi::OpenApi) -> Router<S> {
    let text = Arc::new(LazyLock::new(move || render_document(document())));
    let errors = Router::new()
        .route("/v1/errors", get(catalogue::list_errors))
        .route("/v1/errors/{code}", get(catalogue::explain_error));
    // The remaining routes serve files and accept any query, because browsers and code generators add their own
    // parameters.
    refuse_undeclared_inputs(errors, || DeclaredRoutes::from_openapi(&ErrorCatalogueApi::openapi()))
        .route(
            "/openapi.json",
            get(async move || ([(header::CONTENT_TYPE, "application/json")], Bytes::clone(&text))),
        )
        .route("/docs", get(async || Redirect::permanent("docs/")))
        .route("/docs/", get(async || swagger_ui_file("")))
        .route("/docs/{file}", get(async |PathParameter(file): PathParameter| swagger_ui_file(&file)))
}

/// Adds the error catalogue's routes to the document, gives every operation a default error response, and serialises
/// the result.
fn render_document(mut document: utoipa::openapi::OpenApi) -> Bytes {
    document.merge(ErrorCatalogueApi::openapi());
    let problem = Content::new(Some(Ref::from_schema_name("Problem")));
    let failure =
        ResponseBuilder::new().description("A numbered error").content(PROBLEM_JSON_MEDIA_TYPE, problem).build();
    for path in document.paths.paths.values_mut() {
        for operation in [&mut path.get, &mut path.post, &mut path.delete].into_iter().flatten() {
            operation.responses.responses.insert("default".to_owned(), failure.clone().into());
        }
    }
    let mut document = serde_json::to_value(document).expect("a document has only strings as keys");
    let operations = document["paths"].as_object_mut().into_iter().flat_map(|paths| paths.values_mut());
    let operations = operations.filter_map(Value::as_object_mut).flat_map(|path| path.values_mut());
    let parameters = operations.filter_map(|operation| operation.get_mut("parameters")?.as_array_mut()).flatten();
    parameters.filter_map(|parameter| parameter.get_mut("schema")).for_each(widen_unsigned_schema);
    if let Some(schemas) = document["components"]["schemas"].as_object_mut() {
        extract_inline_array_schemas(schemas);
    }
    format!("{document:#}").into()
}

/// Replaces each inline array in a `oneOf` with a reference to an equivalent schema named `<Item>Array`. This works
/// around OpenAPI Generator's `native` Java library, which emits the invalid expression `List<Item>.class` for inline
/// arrays.
fn extract_inline_array_schemas(schemas: &mut Map<String, Value>) {
    const SCHEMA_REF_PREFIX: &str = "#/components/schemas/";
    let mut arrays = Map::new();
    for alternative in schemas.values_mut().filter_map(|schema| schema.get_mut("oneOf")?.as_array_mut()).flatten() {
        let Some(item) = alternative["items"]["$ref"].as_str().and_then(|path| path.strip_prefix(SCHEMA_REF_PREFIX))
        else {
            continue;
        };
        let name = format!("{item}Array");
        let mut array = std::mem::replace(alternative, json!({ "$ref": format!("{SCHEMA_REF_PREFIX}{name}") }));
        // Set this extension to stop OpenAPI Generator from inlining the array again.
        array["x-generate-alias-as-model"] = true.into();
        arrays.insert(name, array);
    }
    schemas.extend(arrays);
}

/// Corrects the format and maximum of an unsigned integer schema. utoipa uses the signed formats, which cover only half
/// of the range.
fn widen_unsigned_schema(schema: &mut Value) {
    if schema["minimum"] != 0 || schema.get("maximum").is_some() {
        return;
    }
    let (format, maximum) = match schema["format"].as_str() {
        Some("int32") => ("int64", u64::from(u32::MAX)),
        Some("int64") => ("uint64", u64::MAX),
        _ => return,
    };
    (schema["format"], schema["maximum"]) = (format.into(), maximum.into());
}

fn swagger_ui_file(name: &str) -> Result<Response, HttpFailure> {
    let config = Config::from("../openapi.json").use_base_layout().validator_url("none").try_it_out_enabled(true);
    let file = utoipa_swagger_ui::serve(name, Arc::new(config)).ok().flatten();
    let file = file.ok_or_else(|| Problem::not_found("file", name))?;
    let headers =
        [(header::CONTENT_TYPE, file.content_type), (header::CONTENT_SECURITY_POLICY, SWAGGER_UI_CSP.to_owned())];
    Ok((headers, Bytes::from_owner(file.bytes)).into_response())
}
