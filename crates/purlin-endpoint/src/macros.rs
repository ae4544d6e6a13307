//! The macro that declares endpoints.

/// Declares endpoints. Each becomes a public type that implements [`Endpoint`](crate::Endpoint).
///
/// ```
/// use purlin_endpoint::{Access, Audit, Endpoint, GrantRule, Role, Traffic, content::Json};
///
/// purlin_endpoint::endpoints! {
///     /// Adds to the stock of an item, and returns the new count.
///     Restock = POST "/v1/stock/{item}" {
///         id: "stock_restock" in "stock",
///         access: Access::Write(Role::Operate),
///         grant: GrantRule::ModulePath("stock", "item"),
///         traffic: Traffic::Application,
///         audit: Audit::Never,
///         path: {
///             /// The item
///             item: Segment,
///         },
///         query: {
///             /// Default: 1
///             by: u32,
///         },
///         response: 200 Json<u32>,
///         errors: [&[(404, "The item is unknown")]],
///     }
/// }
///
/// let call = Restock::new("red pen").by(3);
/// assert_eq!(call.into_target().path_and_query(), "/v1/stock/red%20pen?by=3");
/// ```
///
/// # Fields
/// They must be in this order. The doc comments are also the texts of the OpenAPI document.
///
/// | field | needed | content |
/// |---|---|---|
/// | `id: "…" in "…"` | yes | the OpenAPI operation id and tag |
/// | `access`, `grant`, `traffic`, `audit` | yes | the rules; none has a default |
/// | `path: { name: Segment, }` | if the path has parameters | arguments of `new`; `Rest` allows slashes |
/// | `required: { name: Type, }` | no | query parameters that are arguments of `new` |
/// | `query: { name: Type, }` | no | optional query parameters, each with a setter |
/// | `ignores_query: true` | no | ignores unknown query parameters instead of refusing them |
/// | `headers: { name: "Name", }` | no | optional headers, each with a setter |
/// | `body: Kind = "…"` | no | a type of [`content`](crate::content); the text is optional |
/// | `response: 200 Kind = "…"` | yes | the usual status and body |
/// | `also: [(201, "…")]` | no | other statuses of success; 204 and 304 have no body |
/// | `errors: […]` | yes | lists of [`Errors`](crate::Errors), besides those of the access check |
///
/// # Checks
/// A declaration without one of the rules does not compile:
///
/// ```compile_fail
/// # use purlin_endpoint::{Audit, GrantRule, Traffic, content::Empty};
/// purlin_endpoint::endpoints! {
///     /// Has no `access`.
///     Check = GET "/v1/check" {
///         id: "check" in "stock",
///         grant: GrantRule::Any,
///         traffic: Traffic::Application,
///         audit: Audit::Never,
///         response: 200 Empty,
///         errors: [],
///     }
/// }
/// ```
///
/// Nor does one that contradicts itself:
///
/// ```compile_fail,E0080
/// # use purlin_endpoint::{Access, Audit, GrantRule, Traffic, content::Empty};
/// purlin_endpoint::endpoints! {
///     /// Has a grant rule for a parameter that does not exist.
///     Check = GET "/v1/check" {
///         id: "check" in "stock",
///         access: Access::Read,
///         grant: GrantRule::ModulePath("stock", "item"),
///         traffic: Traffic::Application,
///         audit: Audit::Never,
///         response: 200 Empty,
///         errors: [],
///     }
/// }
/// ```
#[macro_export]
macro_rules! endpoints {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident = $method:ident $path:literal {
            id: $id:literal in $tag:literal,
            access: $access:expr,
            grant: $grant:expr,
            traffic: $traffic:expr,
            audit: $audit:expr,
            $(path: { $($(#[doc = $p_doc:literal])+ $p:ident: $p_kind:ident,)+ },)?
            $(required: { $($(#[doc = $r_doc:literal])+ $r:ident: $r_type:ty,)+ },)?
            $(query: { $($(#[doc = $q_doc:literal])+ $q:ident: $q_type:ty,)+ },)?
            $(ignores_query: $ignores_query:literal,)?
            $(headers: { $($(#[doc = $h_doc:literal])+ $h:ident: $h_name:literal,)+ },)?
            $(body: $body:ty $(= $body_doc:literal)?,)?
            response: $status:literal $response:ty $(= $response_doc:literal)?,
            $(also: [$($also:expr),+ $(,)?],)?
            errors: [$($errors:expr),* $(,)?],
        }
    )*) => {$(
        $(#[doc = $doc])+
        #[doc = ""]
        #[doc = concat!("`", stringify!($method), " ", $path, "`")]
        #[derive(Debug, Clone)]
        #[must_use]
        pub struct $name($crate::Target);

        #[allow(dead_code, reason = "a server need not call its own endpoints")]
        #[allow(clippy::new_without_default, reason = "most endpoints have arguments")]
        #[allow(clippy::wrong_self_convention, reason = "a setter has its parameter's name")]
        impl $name {
            /// Prepares a call.
            ///
            $($(#[doc = concat!("- `", stringify!($p), "`:", $($p_doc),+)])+)?
            $($(#[doc = concat!("- `", stringify!($r), "`:", $($r_doc),+)])+)?
            pub fn new(
                $($($p: impl $crate::PathArgument,)+)?
                $($($r: impl $crate::QueryArgument<$r_type>,)+)?
            ) -> Self {
                let declaration = <Self as $crate::Endpoint>::DECLARATION;
                #[allow(unused_mut, reason = "the endpoint may have no required query parameter")]
                let mut target = $crate::Target::new(declaration, &[$($($p.encode()),+)?]);
                $($(target.set_query(stringify!($r), $r.texts());)+)?
                Self(target)
            }

            $($(
                $(#[doc = $q_doc])+
                pub fn $q(mut self, value: impl $crate::QueryArgument<$q_type>) -> Self {
                    self.0.set_query(stringify!($q), value.texts());
                    self
                }
            )+)?

            $($(
                $(#[doc = $h_doc])+
                pub fn $h(mut self, value: impl $crate::QueryArgument<String>) -> Self {
                    self.0.set_header($h_name, value.texts());
                    self
                }
            )+)?
        }

        impl $crate::Endpoint for $name {
            const DECLARATION: &'static $crate::Declaration = &$crate::Declaration {
                method: $crate::Method::$method,
                path: $path,
                id: $id,
                tag: $tag,
                doc: concat!($($doc, "\n"),+),
                access: $access,
                grant: $grant,
                traffic: $traffic,
                audit: $audit,
                parameters: &[
                    $($($crate::Parameter::new(
                        stringify!($p),
                        concat!($($p_doc),+),
                        $crate::ParameterKind::$p_kind,
                    ),)+)?
                    $($($crate::endpoints!(@query $r, $r_type, true, $($r_doc)+),)+)?
                    $($($crate::endpoints!(@query $q, $q_type, false, $($q_doc)+),)+)?
                    $($($crate::Parameter::new(
                        $h_name,
                        concat!($($h_doc),+),
                        $crate::ParameterKind::Header,
                    ),)+)?
                ],
                ignores_query: $crate::endpoints!(@flag $($ignores_query)?),
                body_doc: concat!($($($body_doc)?)?),
                successes: &[($status, concat!($($response_doc)?)), $($($also),+)?],
                errors: &[$($errors),*],
            };
            type Body = $crate::endpoints!(@body $($body)?);
            type Response = $response;

            fn into_target(self) -> $crate::Target {
                self.0
            }
        }

        const _: () = <$name as $crate::Endpoint>::DECLARATION.check();
    )*};
    (@query $name:ident, $type:ty, $is_required:literal, $($doc:literal)+) => {
        $crate::Parameter::new(
            stringify!($name),
            concat!($($doc),+),
            $crate::ParameterKind::Query {
                schema: <$type as $crate::QueryType>::SCHEMA,
                is_required: $is_required,
                is_list: <$type as $crate::QueryType>::IS_LIST,
            },
        )
    };
    (@flag) => { false };
    (@flag $flag:literal) => { $flag };
    (@body) => { $crate::content::Empty };
    (@body $body:ty) => { $body };
}
