//! Describes endpoints as OpenAPI 3.1 operations.

use serde_json::{Map, Value, json};
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{KnownFormat, ObjectBuilder, RefOr, SchemaFormat, schema::Type},
};

use crate::{
    Access, Declaration, Endpoint, Errors, Parameter, ParameterKind,
    content::{AnyObject, Binary, Data, Empty, Events, Json, Media, Optional, Untyped},
};

/// The errors of the access check, which every endpoint but an open one can return.
const ACCESS_ERRORS: Errors = &[
    (401, "The token is missing or wrong"),
    (403, "The token lacks the role or a grant, or a request without a token is foreign"),
    (422, "Invalid input"),
    (429, "The token exceeds its rate limit"),
];

/// The operations and schemas of a document. The server adds the schema `ProblemDocument` and the
/// security scheme `token`, to which the operations refer.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Document {
    /// The value of `paths`.
    pub paths: Map<String, Value>,
    /// The value of `components.schemas`.
    pub schemas: Map<String, Value>,
    /// The names that two different schemas have. The first schema is kept.
    pub conflicts: Vec<String>,
}

impl Document {
    /// Adds the operation of `E` and the schemas that it uses.
    pub fn add<E: Endpoint<Body: Content, Response: Content>>(&mut self) {
        let (body, response) = (E::Body::describe(self), E::Response::describe(self));
        self.add_operation(E::DECLARATION, body, E::Body::IS_OPTIONAL, response);
    }

    /// Adds the schema of `T`, even if no operation refers to it.
    pub fn add_schema<T: Schema>(&mut self) {
        T::describe(self);
    }

    fn add_operation(
        &mut self,
        endpoint: &Declaration,
        body: Option<Value>,
        is_body_optional: bool,
        response: Option<Value>,
    ) {
        let lines = endpoint.doc.lines().map(|line| line.strip_prefix(' ').unwrap_or(line));
        let doc = lines.collect::<Vec<_>>().join("\n");
        let (summary, details) = doc.split_once("\n\n").unwrap_or((&doc, ""));
        let mut operation = json!({
            "tags": [endpoint.tag], "operationId": endpoint.id, "summary": summary,
            "responses": responses(endpoint, response.as_ref()),
        });
        if !details.is_empty() {
            operation["description"] = details.into();
        }
        if !endpoint.parameters.is_empty() {
            operation["parameters"] = endpoint.parameters.iter().map(parameter).collect();
        }
        if let Some(content) = body {
            let body = &mut operation["requestBody"];
            body["content"] = content;
            if !is_body_optional {
                body["required"] = true.into();
            }
            if !endpoint.body_doc.is_empty() {
                body["description"] = endpoint.body_doc.into();
            }
        }
        match endpoint.access {
            Access::Open => {}
            Access::Read | Access::Write(_) => operation["security"] = json!([{}, { "token": [] }]),
            Access::Token(_) | Access::TokenBy(..) => {
                operation["security"] = json!([{ "token": [] }])
            }
        }
        let methods = self.paths.entry(endpoint.path).or_insert(Value::Null);
        methods[endpoint.method.as_str().to_lowercase()] = operation;
    }

    fn insert(&mut self, schemas: Vec<(String, RefOr<utoipa::openapi::Schema>)>) {
        for (name, schema) in schemas {
            let schema = to_json(&schema);
            if *self.schemas.entry(&name).or_insert_with(|| schema.clone()) != schema {
                self.conflicts.push(name);
            }
        }
    }
}

/// Not generic, so that the serializer is compiled only in this crate.
fn to_json(schema: &RefOr<utoipa::openapi::Schema>) -> Value {
    json!(schema)
}

fn parameter(parameter: &Parameter) -> Value {
    let (place, is_required, schema) = match parameter.kind {
        ParameterKind::Segment | ParameterKind::Rest => ("path", true, json!({ "type": "string" })),
        ParameterKind::Query { schema, is_required, .. } => {
            ("query", is_required, serde_json::from_str(schema).unwrap_or_else(|_| json!({})))
        }
        ParameterKind::Header => ("header", false, json!({ "type": ["string", "null"] })),
    };
    json!({
        "name": parameter.name, "in": place, "description": parameter.doc.trim(),
        "required": is_required, "schema": schema,
    })
}

fn responses(endpoint: &Declaration, content: Option<&Value>) -> Value {
    let mut responses = json!({});
    for &(status, doc) in endpoint.successes {
        // OpenAPI 3.1 requires a description.
        let reason = match status {
            201 => "Created",
            202 => "Accepted",
            _ => "OK",
        };
        let response = &mut responses[status.to_string()];
        response["description"] = if doc.is_empty() { reason } else { doc }.into();
        if let Some(content) = content.filter(|_| !matches!(status, 204 | 304)) {
            response["content"] = content.clone();
        }
    }
    let common = if matches!(endpoint.access, Access::Open) { &[] } else { ACCESS_ERRORS };
    let problem = json!({ "application/problem+json": { "schema": reference("ProblemDocument") } });
    for (status, doc) in common.iter().chain(endpoint.errors.iter().copied().flatten()) {
        responses[status.to_string()] = json!({ "description": doc, "content": problem });
    }
    responses
}

/// Returns a schema that refers to the named schema of the document.
#[must_use]
pub fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// A type with a JSON schema. Derive `utoipa::ToSchema` to implement it.
pub trait Schema {
    /// Adds the named schemas that the type needs to `document`, and returns the type's schema.
    fn describe(document: &mut Document) -> Value;
}

impl<T: ToSchema> Schema for T {
    fn describe(document: &mut Document) -> Value {
        let (name, mut schemas) = (T::name(), Vec::new());
        T::schemas(&mut schemas);
        // The name of a container is the same for all types of elements.
        let is_inline = std::any::type_name::<T>().contains('<')
            || !std::any::type_name::<T>().contains("::")
            || name == "String";
        if !is_inline {
            schemas.push((name.to_string(), T::schema()));
        }
        document.insert(schemas);
        if is_inline { to_json(&T::schema()) } else { reference(&name) }
    }
}

impl Schema for AnyObject {
    fn describe(_: &mut Document) -> Value {
        json!({ "type": "object" })
    }
}

impl PartialSchema for Binary {
    fn schema() -> RefOr<utoipa::openapi::Schema> {
        let format = SchemaFormat::KnownFormat(KnownFormat::Binary);
        ObjectBuilder::new()
            .schema_type(Type::String)
            .format(Some(format))
            .description(Some("Raw bytes"))
            .into()
    }
}

impl ToSchema for Binary {}

/// A kind of body that can be described.
pub trait Content {
    /// Whether a request may omit the body.
    const IS_OPTIONAL: bool = false;

    /// Returns the schema of each media type, or `None` if there is no body.
    fn describe(document: &mut Document) -> Option<Value>;
}

impl Content for Empty {
    fn describe(_: &mut Document) -> Option<Value> {
        None
    }
}

impl<T: Schema> Content for Json<T> {
    fn describe(document: &mut Document) -> Option<Value> {
        Some(content("application/json", T::describe(document)))
    }
}

impl<S: Schema> Content for Untyped<S> {
    fn describe(document: &mut Document) -> Option<Value> {
        Some(content("application/json", S::describe(document)))
    }
}

impl<T: Schema> Content for Events<T> {
    fn describe(document: &mut Document) -> Option<Value> {
        Some(content("text/event-stream", T::describe(document)))
    }
}

fn content(media: &str, schema: Value) -> Value {
    json!({ media: { "schema": schema } })
}

impl<M: Media> Content for Data<M> {
    fn describe(document: &mut Document) -> Option<Value> {
        let mut content = json!({});
        for &media in M::TYPES {
            content[media]["schema"] = match Binary::TYPES.contains(&media) {
                true => Binary::describe(document),
                false => json!({ "type": "string" }),
            };
        }
        Some(content)
    }
}

impl<C: Content> Content for Optional<C> {
    const IS_OPTIONAL: bool = true;

    fn describe(document: &mut Document) -> Option<Value> {
        let mut content = C::describe(document)?;
        for media in content.as_object_mut()?.values_mut() {
            let schema = &mut media["schema"];
            match schema.get("type").and_then(Value::as_str) {
                Some(kind) => schema["type"] = json!([kind, "null"]),
                None => *schema = json!({ "oneOf": [schema.clone(), { "type": "null" }] }),
            }
        }
        Some(content)
    }
}
