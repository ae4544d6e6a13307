//! The path, query and headers of one call, and the values that they are made from.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::Declaration;

/// The bytes that are encoded: all but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

fn encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}

/// The path, query and headers of one call.
#[derive(Clone)]
pub struct Target {
    declaration: &'static Declaration,
    path: String,
    query: Vec<(&'static str, String)>,
    headers: Vec<(&'static str, String)>,
}

impl Target {
    /// Fills the path of `declaration` with `arguments`, which are percent-encoded.
    #[doc(hidden)]
    #[must_use]
    pub fn new(declaration: &'static Declaration, arguments: &[String]) -> Self {
        let mut arguments = arguments.iter();
        let segments = declaration.path.split('/').map(|segment| match segment.starts_with('{') {
            true => arguments.next().expect("the declaration lists each parameter").as_str(),
            false => segment,
        });
        let path = segments.collect::<Vec<_>>().join("/");
        Self { declaration, path, query: Vec::new(), headers: Vec::new() }
    }

    /// Replaces the values of the query parameter `name`.
    pub fn set_query(&mut self, name: &'static str, values: Vec<String>) {
        let name = name.trim_start_matches("r#");
        self.query.retain(|(other, _)| *other != name);
        self.query.extend(values.into_iter().map(|value| (name, value)));
    }

    /// Replaces the values of the header `name`.
    pub fn set_header(&mut self, name: &'static str, values: Vec<String>) {
        self.headers.retain(|(other, _)| *other != name);
        self.headers.extend(values.into_iter().map(|value| (name, value)));
    }

    /// Returns the declaration of the endpoint.
    #[must_use]
    pub fn declaration(&self) -> &'static Declaration {
        self.declaration
    }

    /// Returns the path and the query, percent-encoded.
    #[must_use]
    pub fn path_and_query(&self) -> String {
        let mut text = self.path.clone();
        for (index, (name, value)) in self.query.iter().enumerate() {
            text += &format!("{}{name}={}", if index == 0 { '?' } else { '&' }, encode(value));
        }
        text
    }

    /// Returns the names and values of the headers.
    #[must_use]
    pub fn headers(&self) -> &[(&'static str, String)] {
        &self.headers
    }
}

/// Omits the query and the headers, which may contain secrets.
impl std::fmt::Debug for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.declaration.method.as_str(), self.path)
    }
}

/// A value for a path parameter. A slice is written as several segments.
pub trait PathArgument {
    /// Returns the value, percent-encoded.
    fn encode(&self) -> String;
}

impl PathArgument for str {
    fn encode(&self) -> String {
        encode(self)
    }
}

impl PathArgument for String {
    fn encode(&self) -> String {
        encode(self)
    }
}

impl PathArgument for u64 {
    fn encode(&self) -> String {
        self.to_string()
    }
}

impl<T: PathArgument> PathArgument for [T] {
    fn encode(&self) -> String {
        self.iter().map(T::encode).collect::<Vec<_>>().join("/")
    }
}

impl<T: PathArgument + ?Sized> PathArgument for &T {
    fn encode(&self) -> String {
        T::encode(self)
    }
}

/// A type that a query parameter can have.
pub trait QueryType {
    /// The JSON schema of the parameter.
    const SCHEMA: &'static str;
    /// Whether the parameter may occur several times.
    const IS_LIST: bool = false;
}

/// A value for a query parameter or header of the type `T`. `None` omits the parameter.
pub trait QueryArgument<T> {
    /// Returns the text of each occurrence of the parameter.
    fn texts(&self) -> Vec<String>;
}

macro_rules! query_types {
    ($($type:ty: $schema:literal,)*) => {$(
        impl QueryType for $type {
            const SCHEMA: &'static str = $schema;
        }

        impl QueryArgument<$type> for $type {
            fn texts(&self) -> Vec<String> {
                vec![self.to_string()]
            }
        }
    )*};
}

query_types! {
    String: r#"{"type": "string"}"#,
    bool: r#"{"type": "boolean"}"#,
    i64: r#"{"type": "integer", "format": "int64"}"#,
    u32: r#"{"type": "integer", "format": "int32", "minimum": 0}"#,
    u64: r#"{"type": "integer", "format": "int64", "minimum": 0}"#,
    usize: r#"{"type": "integer", "minimum": 0}"#,
}

impl QueryType for Vec<String> {
    const SCHEMA: &'static str = r#"{"type": "array", "items": {"type": "string"}}"#;
    const IS_LIST: bool = true;
}

impl QueryArgument<Self> for Vec<String> {
    fn texts(&self) -> Self {
        self.clone()
    }
}

impl QueryArgument<String> for str {
    fn texts(&self) -> Vec<String> {
        vec![self.to_owned()]
    }
}

impl<T, A: QueryArgument<T>> QueryArgument<T> for Option<A> {
    fn texts(&self) -> Vec<String> {
        self.as_ref().map_or_else(Vec::new, A::texts)
    }
}

impl<T, A: QueryArgument<T> + ?Sized> QueryArgument<T> for &A {
    fn texts(&self) -> Vec<String> {
        A::texts(self)
    }
}
