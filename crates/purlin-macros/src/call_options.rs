//! Parses the options of a `#[call]` method.

use syn::{Attribute, Expr, Ident, Meta};

/// The options in `#[call(..)]`.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallOptions {
    /// The expression that creates the policy of the method's guard.
    pub(crate) guard: Option<Box<Expr>>,
    pub(crate) is_idempotent: bool,
}

impl CallOptions {
    pub(crate) fn read(attr: &Attribute, name: &Ident) -> syn::Result<Self> {
        let mut options = Self::default();
        if matches!(attr.meta, Meta::Path(_)) {
            return Ok(options);
        }
        attr.parse_nested_meta(|meta| {
            if meta.path.is_ident("idempotent") {
                options.is_idempotent = true;
            } else if !meta.path.is_ident("guard") {
                let expected = "expected `guard = POLICY` or `idempotent`";
                return Err(meta.error(format!("`{name}` has an unknown option; {expected}")));
            } else if options.guard.replace(meta.value()?.parse()?).is_some() {
                return Err(meta.error(format!("`{name}` has two guards; combine their policies")));
            }
            Ok(())
        })?;
        Ok(options)
    }
}
