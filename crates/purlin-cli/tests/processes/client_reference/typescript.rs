//! Prints the TypeScript client: an interface per model, and a class per group of operations.

use super::{
    api::{Api, Field, Operation, Reply, Shape, Type},
    pascal,
};

pub(super) fn models(api: &Api) -> String {
    let mut code = String::from(
        "\n/** A 64-bit integer: a `number` if that is exact, and otherwise a `bigint`. */\n\
         export type Int64 = number | bigint;\n",
    );
    for (name, model) in &api.models {
        code += &format!("\n{}", comment(&model.doc, ""));
        code += &match &model.shape {
            Shape::Alias(of) => format!("export type {name} = {};\n", annotation(of, "")),
            Shape::Object(fields) => {
                let fields = fields.iter().map(|it| property(it, &it.name, "", "  "));
                format!("export interface {name} {{\n{}}}\n", fields.collect::<String>())
            }
        };
    }
    code
}

pub(super) fn methods(api: &Api) -> String {
    let mut code = String::from(
        "\nimport type * as models from \"./models.js\";\n\
         import { BaseClient, Group, type Stream, type Value, segment } from \"./runtime.js\";\n\n\
         /** A client for the nodes of one cluster, with one method per route. */\n\
         export class Client extends BaseClient {\n",
    );
    for group in api.groups.keys() {
        code += &format!("  readonly {} = new {}(this);\n", camel(group), pascal(group));
    }
    code += "}\n";
    for (group, operations) in &api.groups {
        let methods: Vec<_> = operations.iter().map(|(name, it)| method(name, it)).collect();
        let (class, methods) = (pascal(group), methods.join("\n"));
        code += &format!("\nexport class {class} extends Group {{\n{methods}}}\n");
    }
    code
}

fn method(name: &str, operation: &Operation) -> String {
    let Operation { method, path, in_path, query, headers, body, .. } = operation;
    let mut doc = format!("{}\n\n`{method} {path}`", operation.doc);
    let mut parameters = Vec::new();
    for field @ Field { name, of, .. } in in_path.iter().chain(body) {
        let optional = if field.is_required { "" } else { "?" };
        parameters.push(format!("{name}{optional}: {}", annotation(of, "models.")));
        if !field.doc.is_empty() {
            doc += &format!("\n@param {name} {}", field.doc);
        }
    }
    let options = operation.options().map(|it| property(it, &it.identifier(), "models.", "    "));
    let options: String = options.collect();
    if !options.is_empty() {
        let default = if operation.options().any(|it| it.is_required) { "" } else { " = {}" };
        parameters.push(format!("options: {{\n{options}  }}{default}"));
    }

    let path = path.replace('{', "${segment(").replace('}', ")}");
    let mut request = format!("method: \"{method}\", path: `{path}`");
    for (place, fields) in [("query", query), ("headers", headers)] {
        let pair = |it: &Field| format!("{}: options.{}", key(&it.name), it.identifier());
        let pairs: Vec<_> = fields.iter().map(pair).collect();
        if !pairs.is_empty() {
            request += &format!(", {place}: {{ {} }}", pairs.join(", "));
        }
    }
    request.extend(
        body.iter().map(|it| if it.of == Type::Data { ", data: body" } else { ", json: body" }),
    );

    let send = format!("(await this.client.send({{ {request} }}))");
    let (result, call) = match &operation.reply {
        Reply::Json(of) => (annotation(of, "models."), format!("{send}.json()")),
        Reply::Text => ("string".to_owned(), format!("{send}.text()")),
        Reply::Bytes => ("Uint8Array".to_owned(), format!("{send}.data")),
        Reply::Value => ("Value | null".to_owned(), format!("this.client.find({{ {request} }})")),
        Reply::Stream(of, resumes) => (
            format!("Stream<{}>", annotation(of, "models.")),
            format!("this.client.stream({{ {request} }}, {resumes:?})"),
        ),
    };
    let (doc, name, parameters) = (comment(&doc, "  "), camel(name), parameters.join(", "));
    format!("{doc}  async {name}({parameters}): Promise<{result}> {{\n    return {call};\n  }}\n")
}

fn property(field: &Field, name: &str, module: &str, indent: &str) -> String {
    let (optional, of) = (if field.is_required { "" } else { "?" }, annotation(&field.of, module));
    format!("{}{indent}{}{optional}: {of};\n", comment(&field.doc, indent), key(name))
}

fn key(name: &str) -> String {
    if name.contains(['-', '.']) { format!("{name:?}") } else { name.to_owned() }
}

fn camel(name: &str) -> String {
    name[..1].to_owned() + &pascal(name)[1..]
}

fn annotation(of: &Type, module: &str) -> String {
    match of {
        Type::Any => "unknown".to_owned(),
        Type::Null => "null".to_owned(),
        Type::Bool => "boolean".to_owned(),
        Type::Int32 | Type::Float => "number".to_owned(),
        Type::Int64 => format!("{module}Int64"),
        Type::Text => "string".to_owned(),
        Type::Data => "Uint8Array | string".to_owned(),
        Type::Literals(values) => values.join(" | "),
        Type::List(item) => format!("Array<{}>", annotation(item, module)),
        Type::Map(value) => format!("Record<string, {}>", annotation(value, module)),
        Type::Named(name) => format!("{module}{name}"),
        Type::Union(all) => {
            all.iter().map(|it| annotation(it, module)).collect::<Vec<_>>().join(" | ")
        }
    }
}

fn comment(text: &str, indent: &str) -> String {
    let text = text.trim().replace("*/", "*\\/");
    if !text.contains('\n') {
        return if text.is_empty() { text } else { format!("{indent}/** {text} */\n") };
    }
    let lines = text.lines().map(|line| format!("{indent} * {line}").trim_end().to_owned() + "\n");
    format!("{indent}/**\n{}{indent} */\n", lines.collect::<String>())
}
