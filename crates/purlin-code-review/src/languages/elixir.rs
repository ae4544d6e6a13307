//! The facts of Elixir.

use tree_sitter::Node;

use super::{Builder, children, field};
use crate::facts::Kind;

/// With more aliases, they no longer end with their module, because each module would copy them all.
const SCOPED_ALIASES_MAX: usize = 200;
/// These attributes have text or types, and no code.
const NOT_CODE: &[&str] = &[
    "doc",
    "moduledoc",
    "typedoc",
    "spec",
    "type",
    "typep",
    "opaque",
    "callback",
    "macrocallback",
    "impl",
];

pub(super) fn lower(b: &mut Builder<'_>, node: Node<'_>) {
    let text = b.text(node);
    match node.kind() {
        "call" => call(b, node, None),
        "binary_operator" => binary(b, node),
        "unary_operator" => unary(b, node),
        "identifier" if text == "__MODULE__" => b.leaf(Kind::Atom, b.module.clone(), node),
        "identifier" => b.leaf(Kind::Name, text, node),
        "alias" | "dot" => b.leaf(Kind::Atom, module(b, node).unwrap_or_default(), node),
        "atom" | "boolean" | "nil" => b.leaf(Kind::Atom, text.trim_start_matches(':'), node),
        "quoted_atom" => b.group(Kind::Atom, text.trim_matches([':', '"', '\'']), node),
        "string" | "charlist" => b.group(Kind::Text, text.trim_matches(['"', '\'']), node),
        "sigil" => {
            b.leaf(Kind::Call, format!("sigil.{}", text.get(1..2).unwrap_or_default()), node)
        }
        "integer" | "float" => b.leaf(Kind::Number, text, node),
        "list" => b.add(Kind::List, "", node, |b| b.visit_all(flattened(node))),
        "keywords" => b.group(Kind::List, "", node),
        "tuple" => b.group(Kind::Tuple, "", node),
        "pair" => b.fields(Kind::Pair, key(b, node), node, &["value"]),
        "anonymous_function" => closure(b, node),
        "stab_clause" => clause(b, node),
        "arguments" => b.group(Kind::Parameters, "", node),
        "block" if node.named_child_count() == 1 => b.visit_all(children(node)),
        "source" | "block" | "body" => b.group(Kind::Block, "", node),
        "quoted_content" | "escape_sequence" => {}
        _ => b.group(Kind::Other, "", node),
    }
}

fn key<'s>(b: &Builder<'s>, pair: Node<'_>) -> &'s str {
    b.text(field(pair, "key")).trim_end().trim_matches([':', '"'])
}

/// The children, with each pair of a keyword list as one of them.
fn flattened(node: Node<'_>) -> Vec<Node<'_>> {
    children(node)
        .into_iter()
        .flat_map(|it| if it.kind() == "keywords" { children(it) } else { vec![it] })
        .collect()
}

fn part<'t>(call: Node<'t>, kind: &str) -> Option<Node<'t>> {
    children(call).into_iter().find(|it| it.kind() == kind)
}

/// The value of a keyword argument.
fn option<'t>(b: &Builder<'_>, call: Node<'t>, name: &str) -> Option<Node<'t>> {
    let pairs = flattened(part(call, "arguments")?);
    field(pairs.into_iter().find(|it| it.kind() == "pair" && key(b, *it) == name)?, "value")
}

/// Returns the module that `node` names, if it does.
fn module(b: &Builder<'_>, node: Node<'_>) -> Option<String> {
    let text = b.text(node);
    match text.strip_prefix("__MODULE__") {
        Some(rest) if node.kind() != "call" => Some(format!("{}{rest}", b.module)),
        _ if node.kind() == "alias" => Some(b.resolve(text.trim_start_matches("Elixir."))),
        _ if node.kind() == "atom" => Some(text.trim_start_matches(':').to_owned()),
        _ if node.kind() == "unary_operator" => b.aliases.get(text).cloned(),
        _ => None,
    }
}

fn binary(b: &mut Builder<'_>, node: Node<'_>) {
    let (operator, right) = (b.text(field(node, "operator")), field(node, "right"));
    match (operator, right) {
        ("|>", Some(right)) if right.kind() == "call" => call(b, right, field(node, "left")),
        ("|>", Some(right)) => {
            b.add(Kind::Call, b.text(right), right, |b| b.visit_all(field(node, "left")))
        }
        ("=" | "\\\\", _) => b.fields(Kind::Bind, "", node, &["left", "right"]),
        ("<-", _) => {
            let is_generator = b.items[b.parent].kind == Kind::Loop;
            b.fields(Kind::Bind, if is_generator { "each" } else { "" }, node, &["left", "right"]);
        }
        _ => b.fields(Kind::Operator, operator, node, &["left", "right"]),
    }
}

fn unary(b: &mut Builder<'_>, node: Node<'_>) {
    let Some(operand) = field(node, "operand") else { return };
    match (b.text(field(node, "operator")), operand.kind()) {
        ("@", "call") => {
            let name = b.text(field(operand, "target"));
            let values = part(operand, "arguments").map(children).unwrap_or_default();
            if let Some(full) = values.first().and_then(|it| module(b, *it)) {
                b.aliases.insert(format!("@{name}"), full);
            }
            if !NOT_CODE.contains(&name) {
                b.add(Kind::Constant, format!("@{name}"), node, |b| b.visit_all(values));
            }
        }
        ("@", _) | ("&", "integer") => b.leaf(Kind::Name, b.text(node), node),
        ("&", _) if let Some(name) = captured_name(b, operand) => {
            b.capture(name, field(operand, "right"), node);
        }
        ("&", _) => b.add(Kind::Closure, "", node, |b| {
            b.leaf(Kind::Parameters, "", node);
            b.visit(operand);
        }),
        (operator, _) => b.fields(Kind::Operator, operator, node, &["operand"]),
    }
}

/// The name of the function in `Module.function/2` or `function/2`.
fn captured_name(b: &Builder<'_>, operand: Node<'_>) -> Option<String> {
    let function = field(operand, "left").filter(|_| b.text(field(operand, "operator")) == "/")?;
    match field(function, "target") {
        Some(target) => part(function, "arguments").is_none().then(|| called_name(b, target)),
        None => (function.kind() == "identifier").then(|| b.text(function).to_owned()),
    }
}

/// The name of the function in the target of a call. It begins with `?.` if the module is computed.
fn called_name(b: &Builder<'_>, target: Node<'_>) -> String {
    if target.kind() != "dot" {
        return b.text(target).to_owned();
    }
    let function = b.text(field(target, "right"));
    match field(target, "left").and_then(|it| module(b, it)) {
        Some(module) if module == b.module => function.to_owned(),
        Some(module) if module == "Kernel" => format!("erlang.{function}"),
        Some(module) => format!("{module}.{function}"),
        None => format!("?.{function}"),
    }
}

fn closure(b: &mut Builder<'_>, node: Node<'_>) {
    for clause in children(node).into_iter().take(1) {
        b.add(Kind::Closure, "", node, |b| {
            match field(clause, "left") {
                Some(parameters) => b.visit(parameters),
                None => b.leaf(Kind::Parameters, "", clause),
            }
            b.visit_all(children(node).into_iter().skip(1).chain(field(clause, "right")));
        });
    }
}

fn clause(b: &mut Builder<'_>, node: Node<'_>) {
    let left = field(node, "left");
    let head = match left.filter(|it| it.kind() == "binary_operator") {
        Some(guarded) => [field(guarded, "left"), field(guarded, "right")],
        None => [left, None],
    };
    b.add(Kind::Clause, "", node, |b| {
        b.visit_all(head.into_iter().flatten().chain(field(node, "right")))
    });
}

fn call(b: &mut Builder<'_>, node: Node<'_>, piped: Option<Node<'_>>) {
    let Some(target) = field(node, "target") else { return };
    let written = part(node, "arguments");
    let arguments: Vec<_> =
        piped.into_iter().chain(written.into_iter().flat_map(children)).collect();
    let block = part(node, "do_block");
    let name = called_name(b, target);
    if written.is_none() && name.starts_with("?.") {
        return b.fields(Kind::Field, b.text(field(target, "right")), target, &["left"]);
    }
    match &*name {
        "defmodule" => definition_of_module(b, node, &arguments),
        "def" | "defp" | "defmacro" | "defmacrop" => function(b, node, &arguments),
        "alias" | "import" | "use" | "require" => directive(b, node, &name, &arguments),
        "case" | "if" | "unless" | "with" | "cond" => b.add(Kind::Case, name, node, |b| {
            let (branches, subject): (Vec<_>, Vec<_>) =
                arguments.iter().partition(|it| it.kind() == "keywords");
            match subject[..] {
                [only] => b.visit(only),
                _ => b.add(Kind::Other, "", node, |b| b.visit_all(subject)),
            }
            b.visit_all(branches);
            block.into_iter().for_each(|block| branches_of(b, block));
        }),
        "receive" => b.add(Kind::Receive, "", node, |b| {
            block.into_iter().for_each(|it| branches_of(b, it));
            b.visit_all(option(b, node, "do").into_iter().flat_map(children));
            if let Some(after) = option(b, node, "after") {
                let timeout = children(after).into_iter().flat_map(children);
                b.add(Kind::After, "", after, |b| b.visit_all(timeout));
            }
        }),
        "try" => block.into_iter().for_each(|block| body(b, block)),
        _ => b.add(if name == "for" { Kind::Loop } else { Kind::Call }, name, node, |b| {
            b.visit_all(arguments);
            block.into_iter().for_each(|block| body(b, block));
        }),
    }
}

/// Adds the clauses or the statements of a block, and then those of its `else`, `catch` or `after`.
fn branches_of(b: &mut Builder<'_>, block: Node<'_>) {
    let (later, own): (Vec<_>, Vec<_>) =
        children(block).into_iter().partition(|it| it.kind().ends_with("_block"));
    match own.first().map(Node::kind) {
        Some("stab_clause") if block.kind() == "after_block" => {
            b.add(Kind::After, "", block, |b| b.visit_all(own.into_iter().flat_map(children)));
        }
        Some("stab_clause") => b.visit_all(own),
        _ => b.add(Kind::Block, "", block, |b| b.visit_all(own)),
    }
    later.into_iter().for_each(|it| branches_of(b, it));
}

fn body(b: &mut Builder<'_>, block: Node<'_>) {
    match children(block).last().is_some_and(|it| it.kind().ends_with("_block")) {
        true => b.add(Kind::Case, "try", block, |b| branches_of(b, block)),
        false => branches_of(b, block),
    }
}

fn definition_of_module(b: &mut Builder<'_>, node: Node<'_>, arguments: &[Node<'_>]) {
    let name = b.text(arguments.first().copied());
    let full = if b.module.is_empty() { name.to_owned() } else { format!("{}.{name}", b.module) };
    let outer = std::mem::replace(&mut b.module, full.clone());
    // Imported functions are resolved at the end of the file, so only aliases of modules end here.
    let aliases = (b.aliases.len() <= SCOPED_ALIASES_MAX).then(|| b.aliases.clone());
    b.add(Kind::Module, full, node, |b| {
        part(node, "do_block").into_iter().for_each(|it| body(b, it))
    });
    if let Some(aliases) = aliases {
        b.aliases.retain(|name, _| name.starts_with(char::is_lowercase));
        b.aliases.extend(aliases);
    }
    b.module = outer;
}

fn function(b: &mut Builder<'_>, node: Node<'_>, arguments: &[Node<'_>]) {
    let Some(&head) = arguments.first() else { return };
    let (head, guard) = match b.text(field(head, "operator")) {
        "when" => (field(head, "left").unwrap_or(head), field(head, "right")),
        _ => (head, None),
    };
    b.add(Kind::Function, b.text(field(head, "target").unwrap_or(head)), node, |b| {
        match part(head, "arguments") {
            Some(parameters) => b.visit(parameters),
            None => b.leaf(Kind::Parameters, "", head),
        }
        b.visit_all(guard);
        match part(node, "do_block") {
            Some(block) => body(b, block),
            None => b.add(Kind::Block, "", node, |b| b.visit_all(option(b, node, "do"))),
        }
    });
}

fn directive(b: &mut Builder<'_>, node: Node<'_>, word: &str, arguments: &[Node<'_>]) {
    let Some(&first) = arguments.first() else { return };
    let modules: Vec<_> = match field(first, "right").filter(|it| it.kind() == "tuple") {
        Some(several) => {
            let base = field(first, "left").and_then(|it| module(b, it)).unwrap_or_default();
            children(several).into_iter().map(|it| format!("{base}.{}", b.text(it))).collect()
        }
        None => module(b, first).into_iter().collect(),
    };
    for full in modules {
        match (word, option(b, node, "as"), option(b, node, "only")) {
            ("import", _, Some(only)) => {
                let names: Vec<_> = flattened(only).into_iter().map(|pair| key(b, pair)).collect();
                b.aliases.extend(
                    names.into_iter().map(|name| (name.to_owned(), format!("{full}.{name}"))),
                );
            }
            ("import", ..) => b.imports.push(full.clone()),
            (_, Some(short), _) => drop(b.aliases.insert(b.text(short).to_owned(), full.clone())),
            ("alias", ..) => {
                b.aliases
                    .insert(full.rsplit('.').next().unwrap_or_default().to_owned(), full.clone());
            }
            _ => {}
        }
        if matches!(word, "use" | "import") {
            b.add(Kind::Use, full, node, |b| b.visit_all(arguments[1..].iter().copied()));
        }
    }
}
