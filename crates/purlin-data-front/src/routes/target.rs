//! Extracts the name, kind and parameters of a request for replicated state.
//!
//! A [`Family`] is the kinds that a group of endpoints serves. A request's kind is its `type`
//! parameter, else the stored kind, else the family's first kind. If the name holds another kind,
//! the request is refused before the handler runs, and the error names both kinds.

use std::marker::PhantomData;

use axum::{Json, extract::FromRequestParts, http::request::Parts};
use bytes::Bytes;
use purlin_api::state::RemovedReport;
use purlin_core::Advice;
use purlin_handler::{
    Context, Params, Problem,
    input::decode_path,
    page::Page,
    replica::{persisted, refused},
};
use purlin_replica::{Kind, ReplicaSet, StateError};

/// The kinds of state that a group of endpoints serves.
pub(super) trait Family: Send {
    /// The supported kinds. The first is the default for a new name.
    const KINDS: &'static [Kind];
}

/// The name, kind and optional entry that a request addresses.
#[derive(Debug)]
pub(super) struct Target<F> {
    pub(super) context: Context,
    pub(super) name: String,
    pub(super) kind: Kind,
    /// The map key or set element, still percent-encoded.
    entry: Option<String>,
    params: Params,
    family: PhantomData<F>,
}

impl<F: Family> FromRequestParts<Context> for Target<F> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, context: &Context) -> Result<Self, Problem> {
        let params = Params::of(&parts.uri, &parts.extensions)?;
        let name = params.path("name")?;
        let entry = params
            .encoded_path("key")
            .or_else(|| params.encoded_path("element"))
            .map(str::to_owned);
        let kind = kind(F::KINDS, set_of_name(context.host(), &name), &name, params.get("type"))?;
        Ok(Self { context: context.clone(), name, kind, entry, params, family: PhantomData })
    }
}

/// Returns the set that stores `name`, or the names that begin with it.
pub(super) fn set_of_name<'a>(node: &'a purlin_handler::ClusterHost, name: &str) -> &'a ReplicaSet {
    let exported = crate::reports::exported(node).filter(|_| name.starts_with("cells/"));
    exported.unwrap_or_else(|| crate::crdt_set(node))
}

fn kind(
    kinds: &[Kind],
    set: &ReplicaSet,
    name: &str,
    requested: Option<&str>,
) -> Result<Kind, Problem> {
    let requested = requested.map(|word| {
        let kind = word.parse::<Kind>().ok().filter(|kind| kinds.contains(kind));
        kind.ok_or_else(|| {
            let words: Vec<&str> = kinds.iter().map(|kind| kind.as_str()).collect();
            let bound = words.join(", ");
            let detail = format!("type must be one of {bound}, not {word:?}");
            Problem::bad_input("type", word, &bound, detail)
        })
    });
    let held = set.kinds_of(name.as_bytes());
    let kind = match requested.transpose()? {
        Some(requested) => requested,
        None => held.into_iter().find(|kind| kinds.contains(kind)).unwrap_or(kinds[0]),
    };
    set.expect_kind(name.as_bytes(), kind).map_err(|error| refused(&error))?;
    Ok(kind)
}

/// Formats a nested map's path, joining its escaped keys with slashes.
pub(super) fn path_text(path: &[Bytes]) -> String {
    let key = |key: &Bytes| String::from_utf8_lossy(key).replace('%', "%25").replace('/', "%2F");
    path.iter().map(key).collect::<Vec<_>>().join("/")
}

/// Parses a nested map's path. Slashes separate keys; a slash inside a key is written `%2F`.
pub(super) fn path_of(raw: &str) -> Result<Vec<Bytes>, Problem> {
    raw.split('/').map(|key| decode_path("key", key).map(Bytes::from)).collect()
}

impl<F: Family> Target<F> {
    pub(super) fn set(&self) -> &ReplicaSet {
        set_of_name(self.context.host(), &self.name)
    }

    pub(super) fn word(&self) -> String {
        self.kind.as_str().to_owned()
    }

    /// Decodes the map key or set element, including slashes.
    pub(super) fn entry(&self) -> Result<String, Problem> {
        decode_path("key", self.entry.as_deref().expect("the router matched two segments"))
    }

    /// The entry as a path of a nested map.
    pub(super) fn path(&self) -> Result<Vec<Bytes>, Problem> {
        path_of(self.entry.as_deref().expect("the router matched two segments"))
    }

    pub(super) fn page(&self) -> Result<Page, Problem> {
        Page::read(&self.params)
    }

    /// Waits until a successful write is on disk, then returns its result. `again` is the retry
    /// advice if persisting fails.
    pub(super) async fn written<T>(
        &self,
        done: Result<T, StateError>,
        again: &Advice,
    ) -> Result<T, Problem> {
        let value = done.map_err(|error| refused(&error))?;
        persisted(self.set(), again).await?;
        Ok(value)
    }

    /// Waits until a successful removal is on disk, then builds the response.
    pub(super) async fn removed(
        &self,
        done: Result<bool, StateError>,
    ) -> Result<Json<RemovedReport>, Problem> {
        let removed = self.written(done, &Advice::Retry).await?;
        Ok(Json(RemovedReport { removed }))
    }

    /// Removes the name's value of the requested kind.
    pub(super) async fn remove(&self) -> Result<Json<RemovedReport>, Problem> {
        self.removed(self.set().remove_kind(self.name.clone(), self.kind)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_read_back_from_its_text() {
        let path: Vec<Bytes> = ["a", "b/c", "50%", "ü"].into_iter().map(Bytes::from).collect();
        assert_eq!(path_text(&path), "a/b%2Fc/50%25/ü");
        assert_eq!(path_of(&path_text(&path)).unwrap(), path);
    }
}
