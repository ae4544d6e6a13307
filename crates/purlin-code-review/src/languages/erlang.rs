//! The facts of Erlang.

use tree_sitter::Node;

use super::{Builder, children, field};
use crate::facts::Kind;

pub(super) fn lower(b: &mut Builder<'_>, node: Node<'_>) {
    let text = b.text(node);
    match node.kind() {
        "source_file" => file(b, node),
        "behaviour_attribute" => b.leaf(Kind::Use, b.text(field(node, "name")), node),
        "import_attribute" => {
            let module = b.text(field(node, "module"));
            let names: Vec<_> =
                children(node).into_iter().map(|it| b.text(field(it, "fun"))).collect();
            b.aliases.extend(
                names.into_iter().map(|name| (name.to_owned(), format!("{module}.{name}"))),
            );
        }
        "pp_define" => {
            let name = format!("?{}", b.text(field(node, "lhs").and_then(|it| field(it, "name"))));
            if let Some(atom) = field(node, "replacement").filter(|it| it.kind() == "atom") {
                b.aliases.insert(name.clone(), b.text(atom).to_owned());
            }
            b.fields(Kind::Constant, name, node, &["replacement"]);
        }
        "macro_call_expr" if text == "?MODULE" => b.leaf(Kind::Atom, b.module.clone(), node),
        "macro_call_expr" => match field(node, "args") {
            Some(arguments) => {
                b.group(Kind::Call, format!("?.{}", b.text(field(node, "name"))), arguments)
            }
            None => b.leaf(Kind::Name, text, node),
        },
        "function_clause" => {
            b.fields(Kind::Function, b.text(field(node, "name")), node, &["args", "guard", "body"])
        }
        "fun_clause" => b.fields(Kind::Closure, "", node, &["args", "guard", "body"]),
        "external_fun" | "internal_fun" => {
            let name = called_name(b, Some(node), field(node, "fun"));
            b.capture(name, field(node, "arity"), node);
        }
        "expr_args" => b.group(Kind::Parameters, "", node),
        "call" => {
            let target = field(node, "expr");
            let remote = target.filter(|it| it.kind() == "remote");
            call(
                b,
                node,
                remote,
                remote.and_then(|it| field(it, "fun")).or(target),
                field(node, "args"),
            );
        }
        "remote" => match field(node, "fun").filter(|it| it.kind() == "call") {
            Some(inner) => call(b, node, Some(node), field(inner, "expr"), field(inner, "args")),
            None => b.group(Kind::Other, "", node),
        },
        "match_expr" | "cond_match_expr" => b.fields(Kind::Bind, "", node, &["lhs", "rhs"]),
        "generator" => b.fields(Kind::Bind, "each", node, &["lhs", "rhs"]),
        "binary_op_expr" => match b.text(node.children(&mut node.walk()).find(|it| !it.is_named()))
        {
            "!" => b.fields(Kind::Call, "erlang.send", node, &["lhs", "rhs"]),
            "=<" => b.fields(Kind::Operator, "<=", node, &["lhs", "rhs"]),
            operator => b.fields(Kind::Operator, operator, node, &["lhs", "rhs"]),
        },
        "case_expr" => b.group(Kind::Case, "case", node),
        "try_expr" => b.add(Kind::Case, "try", node, |b| {
            let is_branch =
                |it: &Node<'_>| matches!(it.kind(), "cr_clause" | "catch_clause" | "try_after");
            let (branches, subject): (Vec<_>, Vec<_>) =
                children(node).into_iter().partition(is_branch);
            b.add(Kind::Block, "", node, |b| b.visit_all(subject));
            b.visit_all(branches);
        }),
        "cr_clause" | "catch_clause" => b.fields(Kind::Clause, "", node, &["pat", "guard", "body"]),
        "receive_expr" => b.group(Kind::Receive, "", node),
        "receive_after" => b.group(Kind::After, "", node),
        "list_comprehension" => {
            b.add(Kind::Loop, "for", node, |b| b.visit_all(children(node).into_iter().rev()))
        }
        "clause_body" | "block_expr" => b.group(Kind::Block, "", node),
        "record_field_expr" => {
            b.fields(
                Kind::Field,
                b.text(field(node, "field")).trim_start_matches('.'),
                node,
                &["expr"],
            );
        }
        "record_field" => b.fields(Kind::Pair, b.text(field(node, "name")), node, &["expr"]),
        "map_field" => b.fields(Kind::Pair, b.text(field(node, "key")), node, &["value"]),
        "var" => b.leaf(Kind::Name, text, node),
        "atom" => b.leaf(Kind::Atom, text.trim_matches('\''), node),
        "string" => b.leaf(Kind::Text, text.trim_matches('"'), node),
        "integer" | "float" => b.leaf(Kind::Number, text, node),
        "list" => b.group(Kind::List, "", node),
        "tuple" => b.group(Kind::Tuple, "", node),
        "record_name" => b.leaf(Kind::Atom, text.trim_matches(['#', '\'']), node),
        "fun_decl" | "paren_expr" | "anonymous_fun" | "field_expr" | "catch_expr" | "lc_exprs"
        | "lc_or_zc_expr" => {
            b.visit_all(children(node));
        }
        "spec" | "type_alias" | "opaque" | "callback" | "record_decl" | "export_attribute"
        | "wild_attribute" => {}
        _ => b.group(Kind::Other, "", node),
    }
}

fn file(b: &mut Builder<'_>, node: Node<'_>) {
    let forms = children(node);
    let module = forms.iter().find(|it| it.kind() == "module_attribute");
    b.module = b.text(module.and_then(|it| field(*it, "name"))).to_owned();
    // One entry for each open condition: whether its current branch is for tests.
    let mut conditions = Vec::new();
    b.add(Kind::Module, b.module.clone(), node, |b| {
        for form in forms {
            match form.kind() {
                "pp_ifdef" => {
                    conditions.push(matches!(b.text(field(form, "name")), "TEST" | "EUNIT"))
                }
                "pp_ifndef" | "pp_if" => conditions.push(false),
                "pp_else" => conditions.last_mut().into_iter().for_each(|it| *it = false),
                "pp_endif" => drop(conditions.pop()),
                _ if b.has_tests || !conditions.contains(&true) => b.visit(form),
                _ => {}
            }
        }
    });
}

fn call(
    b: &mut Builder<'_>,
    node: Node<'_>,
    remote: Option<Node<'_>>,
    function: Option<Node<'_>>,
    arguments: Option<Node<'_>>,
) {
    let name = called_name(b, remote, function);
    b.add(Kind::Call, name, node, |b| b.visit_all(arguments.into_iter().flat_map(children)));
}

fn called_name(b: &Builder<'_>, remote: Option<Node<'_>>, function: Option<Node<'_>>) -> String {
    let module = b.text(remote.and_then(|it| field(it, "module"))).trim_end_matches(':').trim();
    let function = b.text(function.filter(|it| it.kind() == "atom"));
    match module {
        _ if function.is_empty() => "?.".to_owned(),
        "" | "?MODULE" => function.to_owned(),
        _ if module == b.module => function.to_owned(),
        _ => format!("{}.{function}", b.resolve(module.trim_matches('\''))),
    }
}
