//! The facts of Rust. The arguments of a macro are only names and literals, because they have no fixed syntax.

use tree_sitter::Node;

use super::{Builder, children, field};
use crate::{facts::Kind, types::Paths};

const TYPE_PATHS_MAX: usize = 16;

pub(super) fn lower(b: &mut Builder<'_>, node: Node<'_>) {
    let (text, name) = (b.text(node), |b: &Builder<'_>, of| b.text(field(node, of)).to_owned());
    match node.kind() {
        "source_file" | "declaration_list" | "block" => block(b, node),
        "function_item" => b.fields(Kind::Function, name(b, "name"), node, &["parameters", "body"]),
        "closure_expression" => b.fields(Kind::Closure, "", node, &["parameters", "body"]),
        "parameters" | "closure_parameters" => b.group(Kind::Parameters, "", node),
        "parameter" => {
            let first = b.items.len();
            b.visit_all(field(node, "pattern"));
            declare(b, first, node);
        }
        "struct_item" => structure(b, node),
        "impl_item" => {
            let own = (node.byte_range(), type_paths(b, node));
            b.types.variables.entry("self".to_owned()).or_default().push(own);
            b.group(Kind::Other, "", node);
        }
        "const_item" | "static_item" => b.fields(Kind::Constant, name(b, "name"), node, &["value"]),
        "let_declaration" | "let_condition" => b.add(Kind::Bind, "", node, |b| {
            let first = b.items.len();
            b.visit_all(field(node, "pattern"));
            declare(b, first, node);
            b.visit_all(["value", "alternative"].into_iter().filter_map(|it| field(node, it)));
        }),
        "assignment_expression" => b.fields(Kind::Bind, "", node, &["left", "right"]),
        "call_expression" => call(b, node),
        "macro_invocation" => {
            let name = name(b, "macro");
            let kind = if name == "vec" { Kind::List } else { Kind::Call };
            b.add(kind, name + "!", node, |b| b.visit_all(children(node).into_iter().skip(1)));
        }
        "binary_expression" | "compound_assignment_expr" => {
            b.fields(Kind::Operator, name(b, "operator"), node, &["left", "right"]);
        }
        "field_expression" => b.fields(Kind::Field, name(b, "field"), node, &["value"]),
        "field_initializer" => b.fields(Kind::Pair, name(b, "field"), node, &["value"]),
        "match_expression" => b.fields(Kind::Case, "match", node, &["value", "body"]),
        "if_expression" => {
            b.fields(Kind::Case, "if", node, &["condition", "consequence", "alternative"])
        }
        "match_arm" => b.fields(Kind::Clause, "", node, &["pattern", "value"]),
        "loop_expression" => b.fields(Kind::Loop, "loop", node, &["body"]),
        "while_expression" => b.fields(Kind::Loop, "while", node, &["condition", "body"]),
        "for_expression" => b.add(Kind::Loop, "for", node, |b| {
            b.fields(Kind::Bind, "each", node, &["pattern", "value"]);
            b.visit_all(field(node, "body"));
        }),
        "return_expression" | "break_expression" => b.group(Kind::Other, "exit", node),
        "identifier" | "self" | "self_parameter" | "_" => {
            b.leaf(Kind::Name, text.trim_start_matches('&'), node)
        }
        "scoped_identifier" => b.leaf(Kind::Atom, path(b, node), node),
        "boolean_literal" => b.leaf(Kind::Atom, text, node),
        "string_literal" | "raw_string_literal" => b.leaf(Kind::Text, text.trim_matches('"'), node),
        "integer_literal" | "float_literal" => b.leaf(Kind::Number, text, node),
        "array_expression" => b.group(Kind::List, "", node),
        "tuple_expression" | "tuple_pattern" => b.group(Kind::Tuple, "", node),
        "type_cast_expression" | "reference_expression" => b.visit_all(field(node, "value")),
        "expression_statement"
        | "await_expression"
        | "try_expression"
        | "parenthesized_expression"
        | "match_block"
        | "else_clause"
        | "token_tree"
        | "async_block" => b.visit_all(children(node)),
        "attribute_item"
        | "inner_attribute_item"
        | "enum_item"
        | "type_item"
        | "macro_definition"
        | "use_declaration"
        | "type_arguments"
        | "type_parameters"
        | "where_clause"
        | "mutable_specifier" => {}
        _ => b.group(Kind::Other, "", node),
    }
}

/// The paths in the `type` of a declaration.
fn type_paths(b: &Builder<'_>, declaration: Node<'_>) -> Paths {
    paths_in(b, b.text(field(declaration, "type")))
}

fn paths_in(b: &Builder<'_>, text: &str) -> Paths {
    let paths = text.split(|it: char| !it.is_alphanumeric() && !matches!(it, '_' | ':'));
    let paths = paths.filter(|it| !it.is_empty()).take(TYPE_PATHS_MAX);
    paths.map(|it| b.resolve(&it.trim_start_matches(':').replace("::", "."))).collect()
}

/// Gives the type of `declaration` to the names of its pattern, whose items begin at `first`.
fn declare(b: &mut Builder<'_>, first: usize, declaration: Node<'_>) {
    let paths = type_paths(b, declaration);
    for name in b.items[first..].iter().filter(|it| it.kind == Kind::Name && !paths.is_empty()) {
        let declarations = b.types.variables.entry(name.name.to_string()).or_default();
        declarations.push((declaration.byte_range(), paths.clone()));
    }
}

fn structure(b: &mut Builder<'_>, node: Node<'_>) {
    let parts = field(node, "body").into_iter().flat_map(children);
    let parts = parts.filter(|it| !matches!(it.kind(), "attribute_item" | "visibility_modifier"));
    let fields = parts.enumerate().map(|(index, part)| match part.kind() {
        "field_declaration" => (b.text(field(part, "name")).to_owned(), type_paths(b, part)),
        _ => (index.to_string(), paths_in(b, b.text(part))),
    });
    let (name, fields) = (b.text(field(node, "name")).to_owned(), fields.collect());
    b.types.structs.insert(name, fields);
}

fn block(b: &mut Builder<'_>, node: Node<'_>) {
    let (items, mut is_test) = (children(node), false);
    b.add(Kind::Block, "", node, |b| {
        // A `use` applies to the whole block, wherever it stands.
        for tree in items
            .iter()
            .filter(|it| it.kind() == "use_declaration")
            .filter_map(|it| field(*it, "argument"))
        {
            import(b, "", tree, 0);
        }
        for item in items {
            let text = if item.kind().ends_with("attribute_item") { b.text(item) } else { "" };
            let words = || {
                text.split(|it: char| !it.is_alphanumeric() && it != '_')
                    .filter(|it| !it.is_empty())
            };
            let marks_test = !b.has_tests
                && words().any(|it| matches!(it, "test" | "bench"))
                && !words().any(|it| matches!(it, "not" | "cfg_attr" | "doc"));
            match item.kind() {
                "inner_attribute_item" if marks_test => return,
                "attribute_item" => is_test |= marks_test,
                _ if std::mem::take(&mut is_test) => {}
                _ => b.visit(item),
            }
        }
    });
}

fn import(b: &mut Builder<'_>, prefix: &str, tree: Node<'_>, depth: usize) {
    let full = |node| {
        format!("{prefix}{}", b.text(node).replace("::", ".")).trim_end_matches(".self").to_owned()
    };
    let (short, full) = match tree.kind() {
        _ if depth > 16 => return,
        "scoped_use_list" => {
            let prefix = full(field(tree, "path")) + ".";
            return field(tree, "list")
                .into_iter()
                .for_each(|list| import(b, &prefix, list, depth + 1));
        }
        "use_list" => {
            return children(tree).into_iter().for_each(|it| import(b, prefix, it, depth + 1));
        }
        "use_as_clause" => (b.text(field(tree, "alias")).to_owned(), full(field(tree, "path"))),
        _ => (full(Some(tree)).rsplit('.').next().unwrap_or_default().to_owned(), full(Some(tree))),
    };
    match full.strip_suffix(".*") {
        Some(module) => b.imports.push(module.to_owned()),
        None => drop(b.aliases.insert(short, full.clone())),
    }
    b.leaf(Kind::Use, full, tree);
}

/// The resolved path, without type arguments.
fn path(b: &Builder<'_>, node: Node<'_>) -> String {
    let mut depth = 0_usize;
    let outside = b.text(node).chars().filter(|letter| {
        let was_inside = depth > 0;
        depth = (depth + usize::from(*letter == '<')).saturating_sub(usize::from(*letter == '>'));
        !was_inside && depth == 0
    });
    let outside: String = outside.collect();
    b.resolve(&outside.split("::").filter(|part| !part.is_empty()).collect::<Vec<_>>().join("."))
}

fn call(b: &mut Builder<'_>, node: Node<'_>) {
    let Some(mut target) = field(node, "function") else { return };
    if target.kind() == "generic_function" {
        target = field(target, "function").unwrap_or(target);
    }
    let (name, receiver) = match target.kind() {
        "field_expression" => {
            (format!(".{}", b.text(field(target, "field"))), field(target, "value"))
        }
        "scoped_identifier" => (path(b, target), None),
        "identifier" => (b.text(target).to_owned(), None),
        _ => ("?.".to_owned(), Some(target)),
    };
    let arguments = field(node, "arguments").into_iter().flat_map(children);
    b.add(Kind::Call, name, node, |b| b.visit_all(receiver.into_iter().chain(arguments)));
}
