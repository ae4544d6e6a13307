//! Prints the Python client: a `TypedDict` per model, and a class per group of operations.

use super::{
    api::{Api, Field, Operation, Reply, Shape, Type},
    pascal,
};

const KEYWORDS: &str = "and as assert async await break class continue def del elif else except \
    finally for from global if import in is lambda nonlocal not or pass raise return try while \
    with yield";

pub(super) fn models(api: &Api) -> String {
    let mut code = String::from(
        "\"\"\"The JSON bodies of the API. At run time they are plain dictionaries.\"\"\"\n\n\
         from __future__ import annotations\n\n\
         from typing import Any, Dict, List, Literal, NotRequired, TypeAlias, TypedDict\n",
    );
    for (name, model) in &api.models {
        code += "\n\n";
        match &model.shape {
            Shape::Alias(of) => {
                code += &comment(&model.doc, "");
                code += &format!("{name}: TypeAlias = '{}'\n", annotation(of, ""));
            }
            // A class cannot have a field whose name is a keyword.
            Shape::Object(fields) if fields.iter().any(|it| identifier(&it.name) != it.name) => {
                code += &format!("{}{name} = TypedDict(\"{name}\", {{\n", comment(&model.doc, ""));
                for field @ Field { name, doc, .. } in fields {
                    code += &format!("{}    \"{name}\": '{}',\n", comment(doc, "    "), of(field));
                }
                code += "})\n";
            }
            Shape::Object(fields) => {
                code += &format!("class {name}(TypedDict):\n{}", docstring(&model.doc, "    "));
                for field @ Field { name, doc, .. } in fields {
                    code += &format!("{}    {name}: {}\n", comment(doc, "    "), of(field));
                }
            }
        }
    }
    code
}

pub(super) fn methods(api: &Api) -> String {
    let mut code = String::from(
        "\"\"\"One method per route, grouped by area.\"\"\"\n\n\
         # The runtime returns Any. These signatures are the types of its results.\n\
         # mypy: no-warn-return-any\n\
         from __future__ import annotations\n\n\
         from typing import Any, Dict, List, Literal\n\n\
         from . import models\n\
         from .runtime import BaseClient, Group, Request, Stream, Value, segment\n\n\n\
         class Client(BaseClient):\n    \
         \"\"\"A client for the nodes of one cluster. See `BaseClient` for its settings.\"\"\"\n",
    );
    for group in api.groups.keys() {
        let (name, class) = (identifier(group), pascal(group));
        code += &format!(
            "\n    @property\n    def {name}(self) -> {class}:\n        return {class}(self)\n"
        );
    }
    for (group, operations) in &api.groups {
        let methods: Vec<_> = operations.iter().map(|(name, it)| method(name, it)).collect();
        code += &format!("\n\nclass {}(Group):\n{}", pascal(group), methods.join("\n"));
    }
    code
}

fn method(name: &str, operation: &Operation) -> String {
    let Operation { method, path, in_path, query, headers, body, .. } = operation;
    let mut parameters = vec!["self".to_owned()];
    parameters.extend(in_path.iter().chain(body).map(parameter));
    parameters.extend(operation.options().next().map(|_| "*".to_owned()));
    parameters.extend(operation.options().map(parameter));

    let mut doc = format!("{}\n\n{method} {path}\n", operation.doc);
    for field in in_path.iter().chain(body).chain(operation.options()) {
        if !field.doc.is_empty() {
            doc += &format!("\n:param {}: {}", variable(field), field.doc);
        }
    }

    let path = in_path.iter().fold(path.clone(), |path, it| {
        path.replace(&format!("{{{}}}", it.name), &format!("{{segment({})}}", variable(it)))
    });
    let mut request =
        format!("\"{method}\", {}\"{path}\"", if in_path.is_empty() { "" } else { "f" });
    for (place, fields) in [("query", query), ("headers", headers)] {
        let pairs: Vec<_> =
            fields.iter().map(|it| format!("{:?}: {}", it.name, variable(it))).collect();
        if !pairs.is_empty() {
            request += &format!(", {place}={{{}}}", pairs.join(", "));
        }
    }
    request.extend(
        body.iter().map(|it| if it.of == Type::Data { ", data=body" } else { ", json=body" }),
    );

    let (result, call) = match &operation.reply {
        Reply::Json(of) => (annotation(of, "models."), "send(request).json()".to_owned()),
        Reply::Text => ("str".to_owned(), "send(request).text()".to_owned()),
        Reply::Bytes => ("bytes".to_owned(), "send(request).data".to_owned()),
        Reply::Value => ("Value | None".to_owned(), "find(request)".to_owned()),
        Reply::Stream(of, resumes) => (
            format!("Stream[{}]", annotation(of, "models.")),
            format!("stream(request, {resumes:?})"),
        ),
    };
    format!(
        "    def {}({}) -> {result}:\n{}        request = Request({request})\n        \
         return self._client.{call}\n",
        identifier(name),
        parameters.join(", "),
        docstring(&doc, "        "),
    )
}

fn parameter(field: &Field) -> String {
    let optional = if field.is_required { "" } else { " | None = None" };
    format!("{}: {}{optional}", variable(field), annotation(&field.of, "models."))
}

fn variable(field: &Field) -> String {
    identifier(&field.identifier())
}

fn identifier(name: &str) -> String {
    let suffix = if KEYWORDS.split(' ').any(|keyword| keyword == name) { "_" } else { "" };
    name.replace(['-', '.'], "_") + suffix
}

/// Returns the annotation of a model's field.
fn of(field: &Field) -> String {
    let annotation = annotation(&field.of, "");
    if field.is_required { annotation } else { format!("NotRequired[{annotation}]") }
}

/// Uses `List` and `Dict`, because a method named `list` hides the built-in type.
fn annotation(of: &Type, module: &str) -> String {
    match of {
        Type::Any => "Any".to_owned(),
        Type::Null => "None".to_owned(),
        Type::Bool => "bool".to_owned(),
        Type::Int32 | Type::Int64 => "int".to_owned(),
        Type::Float => "float".to_owned(),
        Type::Text => "str".to_owned(),
        Type::Data => "bytes | str".to_owned(),
        Type::Literals(values) => format!("Literal[{}]", values.join(", ")),
        Type::List(item) => format!("List[{}]", annotation(item, module)),
        Type::Map(value) => format!("Dict[str, {}]", annotation(value, module)),
        Type::Named(name) => format!("{module}{name}"),
        Type::Union(all) => {
            all.iter().map(|it| annotation(it, module)).collect::<Vec<_>>().join(" | ")
        }
    }
}

fn comment(text: &str, indent: &str) -> String {
    text.lines().map(|line| format!("{indent}#: {line}").trim_end().to_owned() + "\n").collect()
}

fn docstring(text: &str, indent: &str) -> String {
    let text = text.trim().replace('\\', "\\\\").replace("\"\"\"", "\\\"\\\"\\\"");
    let end = if text.contains('\n') || text.ends_with('"') { "\n" } else { "" };
    let quoted = if text.is_empty() { text } else { format!("\"\"\"{text}{end}\"\"\"") };
    quoted.lines().map(|line| format!("{indent}{line}").trim_end().to_owned() + "\n").collect()
}
