//! Reads an OpenAPI document into the models and operations that both languages print.
//!
//! It supports the schemas that the server produces, and panics on others.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::pascal;

/// The streams whose event ids are valid on every node.
const RESUMES_ANYWHERE: [&str; 5] = [
    "/v1/kv-watch",
    "/v1/jobs-watch",
    "/v1/supervised/{name}/logs",
    "/v1/eventstore/{scope}/subscribe",
    "/v1/tables/{table}/watch",
];
/// The second kind of event of a stream. A response can declare only one schema.
const SECOND_EVENTS: [(&str, &str); 2] =
    [("/v1/presence-sync", "PresenceDiff"), ("/v1/supervised/{name}/logs", "LogSourceReport")];

pub(super) struct Api {
    pub(super) models: BTreeMap<String, Model>,
    /// The operations by group and by name.
    pub(super) groups: BTreeMap<String, BTreeMap<String, Operation>>,
}

pub(super) struct Model {
    pub(super) doc: String,
    pub(super) shape: Shape,
}

pub(super) enum Shape {
    Object(Vec<Field>),
    Alias(Type),
}

/// A field of an object, or a parameter of an operation.
pub(super) struct Field {
    pub(super) name: String,
    pub(super) doc: String,
    pub(super) of: Type,
    pub(super) is_required: bool,
}

#[derive(Clone, PartialEq)]
pub(super) enum Type {
    Any,
    Null,
    Bool,
    Int32,
    Int64,
    Float,
    Text,
    /// Bytes, or text that is sent as UTF-8.
    Data,
    /// One of these JSON values.
    Literals(Vec<String>),
    List(Box<Self>),
    Map(Box<Self>),
    Named(String),
    Union(Vec<Self>),
}

pub(super) struct Operation {
    pub(super) method: String,
    pub(super) path: String,
    pub(super) doc: String,
    pub(super) in_path: Vec<Field>,
    pub(super) query: Vec<Field>,
    pub(super) headers: Vec<Field>,
    pub(super) body: Option<Field>,
    pub(super) reply: Reply,
}

pub(super) enum Reply {
    Json(Type),
    Text,
    /// A whole body, such as a backup.
    Bytes,
    /// A stored value that may be absent.
    Value,
    /// Events, and where their ids resume: `any_node`, `same_node` or `never`.
    Stream(Type, &'static str),
}

impl Api {
    pub(super) fn read(document: &str) -> Self {
        let document: Value = serde_json::from_str(document).unwrap();
        let schemas = &document["components"]["schemas"];
        let mut reader = Reader { schemas, inputs: BTreeSet::new(), models: BTreeMap::new() };
        let operations: Vec<_> = entries(&document["paths"])
            .flat_map(|(path, methods)| entries(methods).map(move |(verb, it)| (path, verb, it)))
            // The console's routes serve only its own pages.
            .filter(|(.., operation)| operation["tags"][0] != "console")
            .collect();
        operations.iter().for_each(|(.., it)| reader.mark_inputs(&it["requestBody"]));
        for (name, schema) in entries(schemas).filter(|(name, _)| *name != "Binary") {
            reader.add_model(name, schema);
        }
        let mut groups: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (path, method, operation) in operations {
            let (group, name) = group_and_name(path, operation);
            let operation = reader.operation(path, method, operation);
            let earlier = groups.entry(group).or_default().insert(name.clone(), operation);
            assert!(earlier.is_none(), "{path}: {name} is taken: set another operation_id");
        }
        Self { models: reader.models, groups }
    }
}

impl Operation {
    /// Returns the parameters that callers pass by name.
    pub(super) fn options(&self) -> impl Iterator<Item = &Field> {
        self.query.iter().chain(&self.headers)
    }
}

impl Field {
    /// Returns the name of a parameter in code: `idempotency_key` for `Idempotency-Key`.
    pub(super) fn identifier(&self) -> String {
        self.name.to_lowercase().replace('-', "_").replace("purlin_", "")
    }
}

/// Names a method after its tag and its operation id, without repeating the tag: `kv.get`.
fn group_and_name(path: &str, operation: &Value) -> (String, String) {
    let group = match text(&operation["tags"][0]) {
        // Each type of replicated data gets its own group.
        "state" => path.split('/').nth(2).unwrap(),
        tag => tag,
    };
    let id = text(&operation["operationId"]).replace("renew_office", "renew");
    let is_group = |word: &&str| matches!(group.strip_prefix(word), Some("" | "s" | "es"));
    let name = match id.split('_').filter(|word| !is_group(word)).collect::<Vec<_>>().join("_") {
        name if !name.is_empty() => name,
        _ if id.ends_with('s') && !path.contains('{') => "list".to_owned(),
        _ => "get".to_owned(),
    };
    (group.replace('-', "_"), name)
}

struct Reader<'a> {
    schemas: &'a Value,
    /// The models that a request body can contain.
    inputs: BTreeSet<String>,
    models: BTreeMap<String, Model>,
}

impl Reader<'_> {
    fn mark_inputs(&mut self, value: &Value) {
        if let Some(name) = reference(value)
            && self.inputs.insert(name.to_owned())
        {
            self.mark_inputs(&self.schemas[name]);
        }
        let children = entries(value).map(|(_, child)| child).chain(items(value));
        children.for_each(|child| self.mark_inputs(child));
    }

    fn add_model(&mut self, name: &str, schema: &Value) {
        let shape = match is_object(schema) {
            true => Shape::Object(self.fields(name, schema)),
            false => Shape::Alias(self.type_of(name, schema)),
        };
        let model = Model { doc: text(&schema["description"]).to_owned(), shape };
        assert!(self.models.insert(name.to_owned(), model).is_none(), "two models are {name}");
    }

    fn fields(&mut self, model: &str, schema: &Value) -> Vec<Field> {
        let schema = reference(schema).map_or(schema, |name| &self.schemas[name]);
        let mut fields: Vec<_> =
            items(&schema["allOf"]).flat_map(|part| self.fields(model, part)).collect();
        for (name, property) in entries(&schema["properties"]) {
            // The description lists a field with a default as optional, although nodes send it.
            let default = &property["default"];
            let is_sent = !self.inputs.contains(model) && !default.is_null() && !default.is_array();
            fields.push(Field {
                name: name.clone(),
                doc: text(&property["description"]).to_owned(),
                of: self.type_of(&format!("{model}{}", pascal(name)), property),
                is_required: is_sent || items(&schema["required"]).any(|it| it == name),
            });
        }
        fields
    }

    /// Converts a schema. An object without a name becomes a model whose name starts with `context`.
    fn type_of(&mut self, context: &str, schema: &Value) -> Type {
        if let Some(name) = reference(schema) {
            return Type::Named(name.to_owned());
        }
        if is_object(schema) {
            let first = entries(&schema["properties"]).next().map_or("part", |(name, _)| name);
            let mut name = format!("{context}{}", pascal(first));
            while self.models.contains_key(&name) || !self.schemas[&name].is_null() {
                name.push('_');
            }
            self.add_model(&name, schema);
            return Type::Named(name);
        }
        if schema["enum"].is_array() {
            return Type::Literals(items(&schema["enum"]).map(Value::to_string).collect());
        }
        let variants = items(&schema["oneOf"]).chain(items(&schema["anyOf"]));
        let mut types: Vec<_> = variants.map(|it| self.type_of(context, it)).collect();
        let kinds = items(&schema["type"]).chain([&schema["type"]]).filter_map(Value::as_str);
        for kind in kinds {
            types.push(match kind {
                "null" => Type::Null,
                "boolean" => Type::Bool,
                "integer" if schema["format"] == "int32" => Type::Int32,
                "integer" => Type::Int64,
                "number" => Type::Float,
                "string" => Type::Text,
                "array" => Type::List(self.type_of(context, &schema["items"]).into()),
                "object" => {
                    Type::Map(self.type_of(context, &schema["additionalProperties"]).into())
                }
                other => panic!("{context}: the generator does not know the type {other}"),
            });
        }
        if types.len() > 1 { Type::Union(types) } else { types.pop().unwrap_or(Type::Any) }
    }

    fn operation(&mut self, path: &str, method: &str, operation: &Value) -> Operation {
        let context = pascal(text(&operation["operationId"]));
        let mut parameters = |place: &str| -> Vec<Field> {
            let all = items(&operation["parameters"]).filter(|it| it["in"] == place);
            all.map(|parameter| self.parameter(&context, parameter)).collect()
        };
        let [in_path, query, headers] = ["path", "query", "header"].map(&mut parameters);
        assert_eq!(in_path.len(), path.matches('{').count(), "{path}: describe each parameter");
        let resumes = match headers.iter().any(|it| it.name == "Last-Event-ID") {
            true if RESUMES_ANYWHERE.contains(&path) => "any_node",
            true => "same_node",
            false => "never",
        };
        let paragraphs = [&operation["summary"], &operation["description"]].map(text);
        Operation {
            method: method.to_uppercase(),
            path: path.to_owned(),
            doc: paragraphs.join("\n\n").trim().to_owned(),
            body: self.body(&context, &operation["requestBody"]),
            reply: self.reply(&context, path, &operation["responses"], resumes),
            in_path,
            query,
            headers,
        }
    }

    fn parameter(&mut self, context: &str, parameter: &Value) -> Field {
        let of = match self.type_of(context, &parameter["schema"]) {
            // The id of a job is a number in responses, and text in a path.
            Type::Text if parameter["name"] == "id" => Type::Union(vec![Type::Text, Type::Int64]),
            other => without_null(other),
        };
        let [name, doc] = ["name", "description"].map(|it| text(&parameter[it]).to_owned());
        // The clients encode names, so advice on encoding would mislead.
        let doc = doc.split("; ").filter(|it| !it.contains("%2F")).collect::<Vec<_>>().join("; ");
        Field { name, doc, of, is_required: parameter["required"] == true }
    }

    fn body(&mut self, context: &str, body: &Value) -> Option<Field> {
        let of = match body["content"].as_object()?.get("application/json") {
            Some(json) => without_null(self.type_of(context, &json["schema"])),
            None => Type::Data,
        };
        let doc = text(&body["description"]).to_owned();
        Some(Field { name: "body".to_owned(), doc, of, is_required: body["required"] == true })
    }

    fn reply(&mut self, context: &str, path: &str, all: &Value, resumes: &'static str) -> Reply {
        let successes = entries(all).filter(|(status, _)| status.starts_with('2'));
        let Some((media, content)) = successes.flat_map(|(_, it)| entries(&it["content"])).next()
        else {
            return Reply::Json(Type::Null);
        };
        let of = self.type_of(context, &content["schema"]);
        match media.as_str() {
            "application/json" if all["204"].is_null() => Reply::Json(of),
            "application/json" => Reply::Json(Type::Union(vec![of, Type::Null])),
            "text/event-stream" => match SECOND_EVENTS.iter().find(|(it, _)| *it == path) {
                Some((_, second)) => {
                    Reply::Stream(Type::Union(vec![of, Type::Named((*second).to_owned())]), resumes)
                }
                None => Reply::Stream(of, resumes),
            },
            _ if of == Type::Text => Reply::Text,
            _ if path.contains('{') => Reply::Value,
            _ => Reply::Bytes,
        }
    }
}

fn without_null(of: Type) -> Type {
    let Type::Union(mut types) = of else { return of };
    types.retain(|it| *it != Type::Null);
    if types.len() == 1 { types.remove(0) } else { Type::Union(types) }
}

fn is_object(schema: &Value) -> bool {
    schema["properties"].is_object() || schema["allOf"].is_array()
}

fn reference(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
