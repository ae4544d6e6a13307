//! Writes the types and signatures of rustdoc's JSON as text.
//!
//! A type is written by its own name, without its module, so that moving it changes nothing.

use rustdoc_types::{
    AssocItemConstraintKind, Crate, Function, FunctionSignature, GenericArg, GenericArgs,
    GenericBound, GenericParamDefKind, Generics, Path, Term, TraitBoundModifier, Type,
    WherePredicate,
};

/// Writes the types of one crate.
#[derive(Clone, Copy)]
pub(super) struct Render<'a>(pub(super) &'a Crate);

impl Render<'_> {
    pub(super) fn function(self, name: &str, function: &Function) -> String {
        let is_const = if function.header.is_const { "const " } else { "" };
        let is_async = if function.header.is_async { "async " } else { "" };
        let (generics, signature) =
            (self.generics(&function.generics), self.signature(&function.sig));
        format!("{is_const}{is_async}fn {name}{generics}{signature}")
    }

    /// Writes the parameters, and the `where` clause after them.
    pub(super) fn generics(self, generics: &Generics) -> String {
        let params = generics.params.iter().filter_map(|param| match &param.kind {
            GenericParamDefKind::Type { is_synthetic: true, .. } => None,
            GenericParamDefKind::Type { bounds, default, .. } => {
                let default = default.as_ref().map(|it| format!(" = {}", self.of(it)));
                Some(format!(
                    "{}{}{}",
                    param.name,
                    self.bounded(bounds),
                    default.unwrap_or_default()
                ))
            }
            GenericParamDefKind::Lifetime { .. } | GenericParamDefKind::Const { .. } => {
                Some(param.name.clone())
            }
        });
        let predicates = generics.where_predicates.iter().filter_map(|it| match it {
            WherePredicate::BoundPredicate { type_, bounds, .. } => {
                Some(self.of(type_) + &self.bounded(bounds))
            }
            WherePredicate::LifetimePredicate { .. } | WherePredicate::EqPredicate { .. } => None,
        });
        angled(params.chain(predicates))
    }

    /// Writes `: A + B`, or nothing.
    pub(super) fn bounded(self, bounds: &[GenericBound]) -> String {
        if bounds.is_empty() { String::new() } else { format!(": {}", self.bounds(bounds)) }
    }

    pub(super) fn path(self, path: &Path) -> String {
        let declared = self.0.paths.get(&path.id).and_then(|it| it.path.last());
        let name = declared.map_or_else(|| path.path.rsplit("::").next(), |it| Some(it.as_str()));
        name.unwrap_or_default().to_owned() + &self.arguments(path.args.as_deref())
    }

    pub(super) fn of(self, of: &Type) -> String {
        match of {
            Type::ResolvedPath(path) => self.path(path),
            Type::DynTrait(it) => {
                format!("dyn {}", joined(it.traits.iter().map(|it| self.path(&it.trait_)), " + "))
            }
            // `Infallible` is an alias of `!`, and the releases recorded the type by that name.
            Type::Primitive(name) if name == "never" => "Infallible".to_owned(),
            Type::Generic(name) | Type::Primitive(name) => name.clone(),
            Type::FunctionPointer(pointer) => format!("fn{}", self.signature(&pointer.sig)),
            Type::Tuple(types) => format!("({})", joined(types.iter().map(|it| self.of(it)), ", ")),
            Type::Slice(item) => format!("[{}]", self.of(item)),
            Type::Array { type_, len } => format!("[{};{len}]", self.of(type_)),
            Type::Pat { type_, .. } => self.of(type_),
            Type::ImplTrait(bounds) => format!("impl {}", self.bounds(bounds)),
            Type::Infer => "_".to_owned(),
            Type::RawPointer { type_, .. } => format!("*{}", self.of(type_)),
            Type::BorrowedRef { lifetime, is_mutable, type_ } => {
                let lifetime = lifetime.as_ref().map(|it| format!("{it} ")).unwrap_or_default();
                format!("&{lifetime}{}{}", if *is_mutable { "mut " } else { "" }, self.of(type_))
            }
            Type::QualifiedPath { name, self_type, .. } => {
                format!("{}::{name}", self.of(self_type))
            }
        }
    }

    fn signature(self, signature: &FunctionSignature) -> String {
        let inputs = signature.inputs.iter().map(|(name, of)| match name.as_str() {
            "self" => self.of(of).replace("Self", "self"),
            _ => self.of(of),
        });
        format!("({}){}", joined(inputs, ", "), self.output(signature.output.as_ref()))
    }

    fn output(self, output: Option<&Type>) -> String {
        output.map(|it| format!(" -> {}", self.of(it))).unwrap_or_default()
    }

    fn bounds(self, bounds: &[GenericBound]) -> String {
        let each = bounds.iter().map(|bound| match bound {
            GenericBound::TraitBound { trait_, modifier: TraitBoundModifier::Maybe, .. } => {
                format!("?{}", self.path(trait_))
            }
            GenericBound::TraitBound { trait_, .. } => self.path(trait_),
            GenericBound::Outlives(lifetime) => lifetime.clone(),
            GenericBound::Use(captured) => format!("use<{}>", captured.len()),
        });
        joined(each, " + ")
    }

    fn arguments(self, arguments: Option<&GenericArgs>) -> String {
        match arguments {
            None | Some(GenericArgs::ReturnTypeNotation) => String::new(),
            Some(GenericArgs::Parenthesized { inputs, output }) => {
                let inputs = joined(inputs.iter().map(|it| self.of(it)), ", ");
                format!("({inputs}){}", self.output(output.as_ref()))
            }
            Some(GenericArgs::AngleBracketed { args, constraints }) => {
                let args = args.iter().map(|it| match it {
                    GenericArg::Lifetime(name) => name.clone(),
                    GenericArg::Type(of) => self.of(of),
                    GenericArg::Const(constant) => constant.expr.clone(),
                    GenericArg::Infer => "_".to_owned(),
                });
                angled(args.chain(constraints.iter().map(|it| match &it.binding {
                    AssocItemConstraintKind::Equality(Term::Type(of)) => {
                        format!("{} = {}", it.name, self.of(of))
                    }
                    AssocItemConstraintKind::Equality(Term::Constant(to)) => {
                        format!("{} = {}", it.name, to.expr)
                    }
                    AssocItemConstraintKind::Constraint(bounds) => {
                        it.name.clone() + &self.bounded(bounds)
                    }
                })))
            }
        }
    }
}

pub(super) fn joined(parts: impl Iterator<Item = String>, between: &str) -> String {
    parts.collect::<Vec<_>>().join(between)
}

fn angled(parts: impl Iterator<Item = String>) -> String {
    let inner = joined(parts, ", ");
    if inner.is_empty() { inner } else { format!("<{inner}>") }
}
