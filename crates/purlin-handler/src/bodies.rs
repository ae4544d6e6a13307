//! Creates the `#[non_exhaustive]` bodies of `purlin-api`, which allow no struct expression here.

/// Takes a struct expression, and assigns its fields to the default value or to the given base.
#[doc(hidden)]
#[macro_export]
macro_rules! build {
    ($type:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {
        $crate::build!($type { $($field $(: $value)?,)* ..$type::default() })
    };
    ($type:ident { $($field:ident $(: $value:expr)?,)* ..$base:expr }) => {{
        let mut body: $type = $base;
        $(body.$field = $crate::build!(@value $field $($value)?);)*
        body
    }};
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}
